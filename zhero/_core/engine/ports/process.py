"""The engine's interface to the process around it: the application's tasks, its listeners and the wall clock."""

from collections.abc import Iterable

from zhero._model.schema.effects import Effect
from zhero._model.schema.values import TaskSpec

from ..components import Components
from ..rounds import Rounds


class ProcessPort:
    """Takes the facts about this node's process.

    Attributes:
        probes: The measurements that the runtime supplies for the statistics and the status.
    """

    def __init__(self, parts: Components, rounds: Rounds) -> None:
        self._parts = parts
        self._rounds = rounds
        self.probes = parts.probes

    def set_tasks(self, specs: Iterable[TaskSpec], now_ms: int) -> list[Effect]:
        """Set the tasks of this node, at startup or after a reload. Periodic tasks are scheduled."""
        return self._rounds.cluster_input(now_ms, self._parts.task_tables.set_local_tasks, specs, now_ms)

    def set_cluster_name(self, name: str) -> None:
        """Set the name by which the cron runs of two clusters get different idempotency keys."""
        self._parts.scheduler.set_cluster_name(name)

    def set_slow(self, is_slow: bool, task: str, now_ms: int) -> list[Effect]:
        """Set whether the application keeps this node from answering promptly, and the responsible task or "".

        Repeat the call about once a second while the node is slow.
        """
        local = self._parts.members.local
        local.is_slow, local.slow_task = is_slow, task
        return self._rounds.review(now_ms)

    def set_wall_clock_offset(self, offset_ms: int, now_ms: int) -> list[Effect]:
        """Set the wall clock minus the engine's clock, in milliseconds. The offset is 0 at startup."""
        return self._rounds.cluster_input(now_ms, self._handle_clock_change, offset_ms, now_ms)

    def _handle_clock_change(self, offset_ms: int, now_ms: int) -> None:
        self._parts.members.time.wall_offset_ms = offset_ms
        self._parts.members.pauses.handle_clock_change(now_ms)
        self._parts.scheduler.handle_clock_change(now_ms)
        self._parts.task_tables.tick(now_ms)

    @property
    def listening(self) -> bool:
        """Whether the engine emits routine job events, such as "started".

        These events are optional because creating them takes time, and often nothing subscribes to them.
        """
        return self._parts.effects.listening

    @listening.setter
    def listening(self, listening: bool) -> None:
        self._parts.effects.listening = listening
