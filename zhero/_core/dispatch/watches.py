"""The callers that wait for the next change of a job, such as the readers of its output or its progress.

The reply only states that the job has changed, and the caller then looks it up. It therefore need not be committed.
"""

from collections.abc import Callable

from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.requests import ActionResult, Refusal, Refused
from zhero._model.schema.values import JobInfo

from ..effects.buffer import EffectBuffer
from ..replication.log import LocalShards

_CHANGED = ActionResult(False)


class Watches:
    """Answers `AwaitResult.seen` for the unfinished jobs of this node's shards.

    Args:
        next_occurrence: Describes a job that is the next run of a schedule, and is not stored yet.
    """

    def __init__(
        self,
        shards: LocalShards,
        next_occurrence: Callable[[JobId], JobInfo | None],
        limits: Limits,
        effects: EffectBuffer,
    ) -> None:
        self._shards = shards
        self._jobs = shards.watched
        self._next_occurrence = next_occurrence
        self._limits = limits
        self._effects = effects
        self._callers: dict[JobId, dict[Caller, None]] = {}
        self._job_by_caller: dict[Caller, JobId] = {}

    def watch(self, caller: Caller, job: JobId, seen: int) -> None:
        """Reply to `caller` as soon as the job differs from the one whose `JobInfo.mark` it has seen."""
        self.remove(caller)  # A client may repeat a request.
        if (info := self._describe(job)) is None or info.mark != seen:
            self._effects.reply(caller, _CHANGED)
        elif len(self._job_by_caller) >= self._limits.waiters_max_count:
            self._effects.reply(caller, Refused(Refusal.QUEUE_FULL, "too many callers are following jobs on this node"))
        else:
            self._jobs.seen.setdefault(job, info)
            self._callers.setdefault(job, {})[caller] = None
            self._job_by_caller[caller] = job

    def _describe(self, job: JobId) -> JobInfo | None:
        log = self._shards.find_job(job)
        return self._next_occurrence(job) if log is None else log.shard.info(job)

    def process_pending(self) -> None:
        touched, self._jobs.touched = self._jobs.touched, {}
        for job in touched:
            if job in self._callers and self._describe(job) != self._jobs.seen[job]:
                self._wake(job)

    def handle_shard_moved(self) -> None:
        """Wake the callers whose jobs this node no longer has, so that they find the new primary."""
        self._jobs.touch(self._callers)

    def _wake(self, job: JobId) -> None:
        for caller in [*self._callers[job]]:
            self.remove(caller)
            self._effects.reply(caller, _CHANGED)

    def remove(self, caller: Caller) -> None:
        """Unregister a caller without a reply."""
        if (job := self._job_by_caller.pop(caller, None)) is not None:
            del self._callers[job][caller]
            if not self._callers[job]:
                del self._callers[job], self._jobs.seen[job]

    def forget_member(self, member: Incarnation) -> None:
        for caller in [it for it in self._job_by_caller if isinstance(it, PeerCaller) and it.incarnation == member]:
            self.remove(caller)
