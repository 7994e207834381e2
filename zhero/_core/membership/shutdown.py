"""The stages through which a node passes from normal operation to leaving the cluster."""

from enum import Enum

from zhero._system.errors import Bug


class Stage(Enum):
    """How far the graceful shutdown of this node has advanced. `core/draining/` changes the stage."""

    RUNNING = "running"
    DRAINING = "draining"  # The node is stopping, and no member can take its shards.
    HANDING_OFF = "handing off"  # The node is stopping, and moves its shards to a successor.
    INTERRUPTING = "interrupting"  # The node has interrupted its jobs, and waits until they have stopped.
    LEFT = "left"


TRANSITIONS: dict[Stage, tuple[Stage, ...]] = {
    Stage.RUNNING: (Stage.DRAINING,),
    Stage.DRAINING: (Stage.HANDING_OFF, Stage.INTERRUPTING),
    Stage.HANDING_OFF: (Stage.DRAINING, Stage.INTERRUPTING),
    Stage.INTERRUPTING: (Stage.LEFT,),
    Stage.LEFT: (),
}
"""For each stage, the stages that may follow it."""
SERVING_STAGES = (Stage.RUNNING, Stage.DRAINING)
"""The stages in which a node assigns the jobs of its shards, and may become the owner."""


class Shutdown:
    """The stored `Stage` of this node."""

    __slots__ = ("stage",)

    def __init__(self) -> None:
        self.stage = Stage.RUNNING

    def enter(self, stage: Stage) -> None:
        """Change the stage.

        Raises:
            Bug: `TRANSITIONS` does not list the change.
        """
        if stage is not self.stage and stage not in TRANSITIONS[self.stage]:
            raise Bug(f"cannot change the stage of this node from {self.stage.value!r} to {stage.value!r}")
        self.stage = stage
