"""The calls that wait until this node is ready, for example until it has joined the cluster."""

from dataclasses import dataclass

from zhero._model.schema.effects import Caller
from zhero._model.schema.erasures import EraseJobs
from zhero._model.schema.exports import BeginExport, StageRestore
from zhero._model.schema.limits import NAME_MAX_LENGTH, Limits
from zhero._model.schema.overrides import ListOverrides, SetLimit
from zhero._model.schema.requests import (
    Call,
    ChangeSchedule,
    CountJobs,
    Enqueue,
    FindJob,
    ListJobs,
    PauseJobs,
    Refusal,
    Refused,
)
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.waits import Blocker

from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.readiness import Readiness
from ..replication.roles import Role
from .admission import Admission
from .handlers import QUERIES, STORING_CALLS
from .replies import Replies

QUERY_JOIN_WAIT_MS = 1_000
"""How long the first cluster-wide query waits for the join. After that, each answer states that it is incomplete."""
_CALLS_FOR_ALL_JOBS = (PauseJobs, SetLimit, ListOverrides, ListJobs, CountJobs, BeginExport, EraseJobs)
"""The calls whose answers would be wrong while a new cluster lacks the jobs of some journals on its host."""


@dataclass(eq=False, repr=False)
class DeferredCalls:
    """Decides which calls must wait, and stores them.

    Attributes:
        waiting: The calls, in the order of their arrival.
    """

    _member_list: MemberList
    _majority: Majority
    _shards: LocalShards
    _readiness: Readiness
    _limits: Limits
    _admission: Admission
    _replies: Replies

    def __post_init__(self) -> None:
        self.waiting: list[tuple[Caller, Call]] = []
        self._jobs_count = self._bytes = 0  # The number of deferred jobs, and the size of their arguments.
        self._queries_wait_until_ms: int | None = None

    def must_defer(self, call: Call) -> bool:
        """Return whether the call must be postponed, because this node is still joining or its shard is suspended."""
        is_moving = self._shards.own.role is not Role.SERVING
        blocker, is_storing = self._readiness.why_not_accept, isinstance(call, STORING_CALLS)
        will_refuse = is_storing and blocker is Blocker.NO_MAJORITY
        if self._admission.is_draining:  # Only an enqueue waits, for the handoff of this node's shard.
            return is_storing and is_moving and not (will_refuse or self._admission.has_stopped)
        if Blocker.HOST_JOURNALS in self._readiness and isinstance(call, _CALLS_FOR_ALL_JOBS):
            return True
        is_joining = blocker is Blocker.JOINING or self._majority.is_awaiting_first_lease
        is_not_ready = is_joining or (is_moving and not will_refuse and not _is_scheduled_run(call))
        return is_not_ready and not isinstance(call, QUERIES)

    def awaits_join(self, query: Call, now_ms: int) -> bool:
        """Return whether a cluster-wide query must wait, because this node may be about to join a cluster."""
        # A lookup has its own rules for waiting; see `absence.py`.
        if self._member_list.local.join_number or self._admission.is_draining or isinstance(query, FindJob):
            return False
        if self._queries_wait_until_ms is None:
            self._queries_wait_until_ms = now_ms + QUERY_JOIN_WAIT_MS
        return now_ms < self._queries_wait_until_ms

    def add(self, caller: Caller, call: Call) -> None:
        """Store a call until the node is ready to handle it. Refuse the call if too many calls are already waiting."""
        limits, count, size = self._limits, self._jobs_count, self._bytes
        if isinstance(call, Enqueue):
            count += len(call.jobs)
            size += sum([len(params) for _, params in call.jobs])
        elif isinstance(call, ChangeSchedule):
            size += len(call.name) + len(call.request) + len(call.required_task)
        elif isinstance(call, SetLimit | ListOverrides):
            size += len(call.name) + len(call.key)
        elif isinstance(call, StageRestore):
            size += len(call.part)
        if len(task := getattr(call, "task", None) or "") > NAME_MAX_LENGTH:
            self._replies.send(caller, Refused(Refusal.UNKNOWN_TASK, task[:NAME_MAX_LENGTH]))
        elif isinstance(call, Enqueue) and (refused := self._admission.check_wait(call)):
            self._replies.send(caller, refused)
        elif count > limits.jobs_max or size > limits.jobs_max_bytes or len(self.waiting) >= limits.waiters_max_count:
            self._replies.send(
                caller, Refused(Refusal.QUEUE_FULL, "too many calls are waiting for this node to join the cluster")
            )
        else:
            self.waiting.append((caller, call))
            self._jobs_count, self._bytes = count, size

    def take(self) -> list[tuple[Caller, Call]]:
        """Remove and return all calls."""
        waiting, self.waiting = self.waiting, []
        self._jobs_count = self._bytes = 0
        return waiting

    def abandon(self, caller: Caller) -> None:
        """Drop the calls of a caller that no longer waits, except those that store a job or a schedule."""
        self.waiting = [item for item in self.waiting if item[0] != caller or isinstance(item[1], STORING_CALLS)]

    def deadline_ms(self) -> int | None:
        """Return when queries stop waiting for the join, or None."""
        return self._queries_wait_until_ms or None

    def end_wait_for_join(self, now_ms: int) -> bool:
        """Return True once, when the time that queries wait for the join is over."""
        if not self._queries_wait_until_ms or now_ms < self._queries_wait_until_ms:
            return False
        self._queries_wait_until_ms = 0
        return True


def _is_scheduled_run(call: Call) -> bool:
    """Return whether a call enqueues the job of a dynamic schedule, which does not need this node's own shard."""
    # The job goes to the owner. While the call waited for a recovering shard, the owner would skip the following runs.
    return isinstance(call, Enqueue) and call.keyed and scheduled_run_of(call.carried) is not None
