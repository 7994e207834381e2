"""The runs that continue although a merge has finished their job, or has given it to another worker.

Such a *stray run* keeps the permits of its limits (`JobQueue.stray_runs`) until its worker no longer has the job.
"""

from zhero._model.schema.messages import CheckAssignments

from ...effects.buffer import EffectBuffer
from ...membership.member_list import MemberList
from ...replication.log import LocalShards
from ...replication.roles import Role
from ..worker.assignments import Assignments

POLL_MS = 250
"""How often the owner asks whether a stray run has ended."""


class StrayRuns:
    """Asks the workers of the stray runs whether these have ended. `ReportRouter` handles the replies."""

    def __init__(self, members: MemberList, shards: LocalShards, local: Assignments, effects: EffectBuffer) -> None:
        self._members = members
        self._shards = shards
        self._local = local
        self._effects = effects
        self._poll_at_ms = 0

    def deadline_ms(self) -> int | None:
        log = self._shards.delayed
        is_needed = log is not None and log.shard.queue.stray_runs and log.role is Role.SERVING and not log.is_gated
        return self._poll_at_ms if is_needed else None

    def tick(self, now_ms: int) -> None:
        log, at_ms = self._shards.delayed, self.deadline_ms()
        if log is None or at_ms is None or now_ms < at_ms:
            return
        self._poll_at_ms, runs = now_ms + POLL_MS, log.shard.queue.stray_runs
        for (job, node), record in list(runs.items()):
            worker = record.worker and self._members.current_incarnation(record.worker)
            is_local = worker == self._members.local.incarnation
            if worker is None or (is_local and not self._local.holds(job, log.id)):
                del runs[job, node]
            elif not is_local:
                self._effects.send_reliable(worker, CheckAssignments(log.id, [job], log.last_index))
