"""Reservations, which keep a job that needs several things at once from starving.

Free permits and free slots are given away at once, so a job may never find all that it needs free together. A job is
*passed over* when one of these things is free, but another task has taken a permit in the meantime. After a few times,
the job reserves one permit of each of its limits.

Only the primary knows the reservations. Under a new primary, the job is passed over again.
"""

from typing import NamedTuple

from zhero._model.schema.ids import JobId
from zhero._model.schema.members import Incarnation
from zhero._model.schema.stored_as_jobs import TAKE_TASK_PREFIX

from .permits import Lane, PermitPool, WorkClass
from .ready import LOWER_PRIORITY_EVERY

PASSES_MAX_COUNT = 4
"""How often a job is passed over before it reserves permits. For higher priorities it is `LOWER_PRIORITY_EVERY`."""
RESERVATION_MIN_MS = 1_000
"""The shortest time for which a reservation lasts if its job does not start."""


class Reservation(NamedTuple):
    """One permit of each pool of a lane, kept for its first job. Limits per host or node apply it near `worker`."""

    job: JobId
    lane: Lane
    from_ms: int
    until_ms: int
    worker: Incarnation | None


class Reservations:
    """The reservations of one limiter. It adds to `changed` the pools whose reservation has ended."""

    def __init__(self, changed: dict[PermitPool, None]) -> None:
        self._changed = changed
        self._passed_since_ms: dict[JobId, int] = {}
        self.by_job: dict[JobId, Reservation] = {}
        self.by_pool: dict[PermitPool, Reservation] = {}

    def pass_over(
        self, job: JobId, lane: Lane, pool: PermitPool, now_ms: int, worker: Incarnation | None = None
    ) -> None:
        """Count that `job` cannot start because `pool` is full, and reserve its permits if that keeps happening."""
        rival = pool.taken_by
        if rival is None or rival == lane.work_class or lane.passed_in_round >= pool.taken_in_round:
            return
        self._passed_since_ms.setdefault(job, now_ms)
        lane.passed_in_round = pool.taken_in_round
        lane.pass_count += 1
        # A reservation would also put the job ahead of the jobs of its own queue that wait for one of its limits.
        own, waiting = lane.work_class, (kind for it in lane.pools for kind in (*it.admitted, *it.waiting))
        rivals = [rival, *[kind for kind in waiting if kind.work[2] == own.work[2]]]
        is_outranked = any(kind.priority > own.priority for kind in rivals)
        if lane.pass_count >= (LOWER_PRIORITY_EVERY if is_outranked else PASSES_MAX_COUNT):
            self._reserve(job, lane, now_ms, worker)

    def lose_contest(self, job: JobId, lane: Lane, pool: PermitPool, now_ms: int, worker: Incarnation | None) -> None:
        """Count that `job` had all that it needs, but that a job ahead of it in the ready queue took the permit."""
        priority, lane.passed_in_round = lane.work_class.priority, pool.taken_in_round
        if pool.taken_by is None or pool.taken_by.priority <= priority:
            return  # The order of the ready queue gives the job its turn.
        count, last_round = pool.losses.get(priority, (0, 0))
        count += last_round < pool.taken_in_round
        pool.losses[priority] = count, pool.taken_in_round
        # The turn of the lower priorities can keep coming while the limit is full, and then goes to unrelated jobs.
        if count >= LOWER_PRIORITY_EVERY * len(pool.losses):
            self._passed_since_ms.setdefault(job, now_ms)
            self._reserve(job, lane, now_ms, worker)

    def handle_return(self, job: JobId, lane: Lane, now_ms: int, worker: Incarnation | None) -> None:
        """Keep the permits of a job that was passed over, and whose worker then had no slot for it after all."""
        if job in self._passed_since_ms:
            self._reserve(job, lane, now_ms, worker)

    def _reserve(self, job: JobId, lane: Lane, now_ms: int, worker: Incarnation | None) -> None:
        # A job reserves all of its pools or none, so that two jobs never wait for each other's reservation.
        if job in self.by_job or not self.by_pool.keys().isdisjoint(lane.pools):
            return
        from_ms = max(now_ms, *[other.opens_at_ms(now_ms) for other in lane.pools])
        # The holder of another permit may be waiting for a job that needs a reserved one, so a reservation must end.
        # Each one lasts as long as the job has waited, so one of them outlasts the jobs that are in the way.
        until_ms = from_ms + max(RESERVATION_MIN_MS, now_ms - self._passed_since_ms[job])
        self.by_job[job] = reservation = Reservation(job, lane, from_ms, until_ms, worker)
        self.by_pool.update(dict.fromkeys(lane.pools, reservation))

    def blocks(self, pool: PermitPool, kind: WorkClass, now_ms: int, ahead_count: int = 0) -> bool:
        """Return whether a job would need the reserved permit, if `ahead_count` other jobs start first."""
        reservation = self.by_pool.get(pool)
        if reservation is None or reservation.lane.work_class == kind or now_ms < reservation.from_ms:
            return False
        if kind.work[0].startswith(TAKE_TASK_PREFIX):  # Its caller may hold a permit that the reserving job needs.
            return False
        return bool(pool.interval_us) or not pool.has_permit(kind, now_ms, ahead_count + 1)

    def handle_start(self, lane: Lane) -> None:
        """End the reservations that a starting job of `lane` has used."""
        for pool in lane.pools:
            if (reservation := self.by_pool.get(pool)) is not None and reservation.lane.work_class == lane.work_class:
                self.drop(reservation.job)

    def forget(self, job: JobId) -> None:
        """Forget a job that has run, or has left the shard."""
        if self._passed_since_ms.pop(job, None) is not None:
            self.drop(job)

    def drop(self, job: JobId) -> None:
        if (reservation := self.by_job.pop(job, None)) is not None:
            for pool in reservation.lane.pools:
                del self.by_pool[pool]
                self._changed[pool] = None

    def ends_at_ms(self) -> int | None:
        return min((reservation.until_ms for reservation in self.by_job.values()), default=None)
