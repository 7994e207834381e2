"""The callers' side of the intake in a simulated process; see `_runtime/driver/intake.py`."""

from collections.abc import Callable

from zhero._core.calls.intake import Intake
from zhero._model.schema.effects import Persist
from zhero._model.schema.requests import Enqueue
from zhero._runtime.intake_queue import IntakeQueue, Queued

from ..environment.disk import SimDisk
from .loop import SimScheduler

_READ_DELAYS_US = (0, 200, 4_000, 4_000, 40_000, 400_000)
"""The delays after which the loop may learn of a record. A long one makes a kill likely to come first."""


class SimIntake:
    """Accepts the jobs of local callers, and writes them to a simulated disk.

    Attributes:
        rewrites_count: The number of unfinished writes that replace the journal. Meanwhile, its files have no path.
    """

    def __init__(self, intake: Intake, disk: SimDisk, simulation: SimScheduler) -> None:
        self._intake = intake
        self._queue = IntakeQueue(intake)
        self._last: Queued | None = None
        self._disk = disk
        self._simulation = simulation
        self.rewrites_count = 0
        intake.is_enabled = disk.level != "power"

    def accept(self, call: Enqueue, now_ms: int, read: Callable[[], None]) -> Queued | None:
        """Store the jobs of a call, or return None if the engine must handle it. `read` passes them to the engine."""
        intake, disk, simulation = self._intake, self._disk, self._simulation
        admitted = None if self.rewrites_count else intake.admit(call, now_ms)
        if admitted is None or (queued := self._queue.add(admitted)) is None:
            if intake.needs_review(call, now_ms):
                simulation.call_later(0, read)
            return None
        self._last = queued
        simulation.call_later(simulation.rng.choice(_READ_DELAYS_US), read)
        if disk.is_full or disk.fails:
            simulation.coverage["write to the intake failed"] += 1
            intake.withdraw()
            return None
        grant = admitted.grant
        disk.append_to_intake(
            grant.shard_id, admitted.puts, admitted.serial, simulation.now_us, is_on_other_host=grant.is_on_other_host
        )
        return queued

    @property
    def has_witnessed_jobs(self) -> bool:
        """Whether the witness has confirmed a call whose jobs the shard does not have yet."""
        records = None if self._last is None else self._last.unconfirmed
        return records is not None and any(it.position <= records.confirmed_position for it in self._intake.waiting)

    def on_written(self, persists: list[Persist]) -> None:
        """Handle a completed write to the journal. Now and then, remove the records that are no longer needed."""
        if any(persist.is_rewrite for persist in persists):
            self.rewrites_count = 0
            self._intake.withdraw()
        if self._disk.has_intake and self._simulation.rng.random() < 0.1:
            self._disk.remove_from_intake(self._intake.stored_serial)
