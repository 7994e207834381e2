"""Checks that a pause holds until it ends, and that older state never undoes a pause or a resume (guarantee P9).

Of several calls for the same jobs, the last one wins. The checker knows the expected state only if that call was
answered, and if the wall clocks of all nodes agree that it came last.

- No primary assigns a paused job. A node that has confirmed the pause has no exemption.
- Once the cluster has recovered, each node reports exactly the expected pauses.
"""

from collections import Counter
from dataclasses import dataclass, field

from zhero._model.codec.matching import matches
from zhero._model.schema.effects import Caller
from zhero._model.schema.entries import Assigned
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import ActionResult, Answer, ClusterStatus, PauseJobs

from ..coverage import count_exemption
from ..environment.calendar import SKEW_MAX_MS
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .fault_history import FaultHistory
from .job_history import JobHistories
from .staleness import Staleness

_NEVER_US = 1 << 60
CLOCK_ERROR_US = 4_000 * SKEW_MAX_MS
"""How much the wall clocks of two nodes can differ, including the drift since each engine last read its wall clock."""


@dataclass(slots=True)
class _PauseCall:
    """One call that pauses or resumes jobs.

    Attributes:
        informed: The members to which the node sent the rule. After the reply, only those that confirmed it.
        confirmed_us: The time of the reply, or 0 if there was none.
        may_be_deferred: Whether the node was joining or recovering, so that it may have handled the call later.
    """

    call: PauseJobs
    node: SimNode
    caller: Caller
    at_us: int
    informed: list[SimNode] = field(default_factory=list[SimNode])
    may_be_deferred: bool = False
    confirmed_us: int = 0

    @property
    def latest_us(self) -> int:
        """The latest time at which the node can have handled the call."""
        if not self.may_be_deferred:
            return self.at_us
        return self.confirmed_us or (self.node.exited_at_us if self.node.has_exited else _NEVER_US)


class PauseChecker:
    """A checker that verifies that paused jobs do not start, and that resumed jobs are not paused again."""

    def __init__(
        self, histories: JobHistories, fault_history: FaultHistory, staleness: Staleness, coverage: Counter[str]
    ) -> None:
        self._fault_history = fault_history
        self._staleness = staleness
        self._coverage = coverage
        self._calls: dict[str, dict[bytes, list[_PauseCall]]] = {}  # task -> argument filter -> calls, oldest first
        self._first_name = histories.first_name  # The calls for a renamed task are filed under its first name.

    @property
    def filters(self) -> list[tuple[str, bytes]]:
        """The task and the argument filter of all jobs that a caller has ever paused or resumed."""
        return [(task, where) for task, by_filter in self._calls.items() for where in by_filter]

    def on_call(self, node: SimNode, caller: Caller, call: PauseJobs, at_us: int) -> None:
        """Record a call that pauses or resumes jobs."""
        members = {status.member.incarnation for status in node.engine.status.members(node.clock.now_ms())}
        informed = [process for process in self._fault_history.processes if process.incarnation in members]
        calls = self._calls.setdefault(self._first_name(call.task), {}).setdefault(call.where, [])
        calls.append(_PauseCall(call, node, caller, at_us, informed, may_be_deferred=not node.engine.status.is_stable))

    def on_answer(self, node: SimNode, caller: Caller, call: PauseJobs, answer: Answer, at_us: int) -> None:
        """Record which members have confirmed a call, or forget the call if it had no effect."""
        calls = self._calls[self._first_name(call.task)][call.where]
        pending = [item for item in calls if (item.node, item.caller, item.confirmed_us) == (node, caller, 0)]
        if pending and isinstance(answer, ActionResult) and answer.done:
            pending[0].confirmed_us = at_us
            pending[0].informed = [item for item in pending[0].informed if item.address not in answer.unreachable]
            self._coverage["accepted resume" if call.is_lifted else "accepted pause"] += 1
        elif pending:
            calls.remove(pending[-1])

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check that a node has assigned no paused job in this simulation step.

        Raises:
            InvariantViolation: The node assigned a paused job.
        """
        for _, entry in step.entries if self._calls else ():
            for job in entry.jobs if isinstance(entry, Assigned) else ():
                log = node.engine.status.shards.find_job(job)
                info = None if log is None else log.shard.info(job)
                by_filter = {} if info is None else self._calls.get(self._first_name(info.task), {})
                for where, calls in by_filter.items():
                    last = _last_call(calls)
                    if last is None or not _is_paused(last, step.at_us) or info is None:
                        continue
                    if where != NO_PARAMS and not matches(info.params, where):
                        continue
                    exemption = "" if node in last.informed else self._find_exemption(last, step.at_us)
                    if not exemption:
                        raise InvariantViolation(
                            f"P9: {node.address} assigned a job that was paused at {last.at_us / 1000:.0f} ms", job
                        )
                    count_exemption(self._coverage, "P9: a paused job was assigned", exemption)

    def find_mismatch(self, node: SimNode, status: ClusterStatus, now_us: int) -> InvariantViolation | None:
        """Return an error if a node of a recovered cluster reports other pauses than expected, or else None."""
        reported = {(pause.task, pause.where) for pause in status.pauses}
        for task, by_filter in self._calls.items():
            for where, calls in by_filter.items():
                last = _last_call(calls)
                is_paused = None if last is None else _is_paused(last, now_us)
                if last is None or is_paused in (None, (task, where) in reported) or self._find_loss(last, now_us):
                    continue
                problem = "has forgotten the pause" if is_paused else "applies a pause that is older than the call"
                return InvariantViolation(
                    f"P9: {node.address} {problem} of {task} at {last.at_us / 1000:.0f} ms", f"PauseJobs(task={task}"
                )
        return None

    def _find_exemption(self, last: _PauseCall, now_us: int) -> str:
        return self._staleness.find_separation(now_us) or self._find_loss(last, now_us)

    def _find_loss(self, last: _PauseCall, now_us: int) -> str:
        if any(not node.has_exited for node in last.informed):
            return ""
        return self._staleness.find_loss(last.at_us, 1, now_us)


def _last_call(calls: list[_PauseCall]) -> _PauseCall | None:
    """Return the call that must win, or None if that is not certain."""
    if not calls or not calls[-1].confirmed_us:
        return None
    *earlier, last = calls
    return last if all(call.latest_us < last.at_us - CLOCK_ERROR_US for call in earlier) else None


def _is_paused(last: _PauseCall, now_us: int) -> bool | None:
    """Return whether the jobs are paused after this call, or None if the pause ends at about this time."""
    if last.call.is_lifted or not last.call.for_ms:
        return not last.call.is_lifted
    began_us = now_us - 1000 * last.call.for_ms  # A pause that began at this time ends now.
    if last.at_us - CLOCK_ERROR_US <= began_us <= last.latest_us + CLOCK_ERROR_US:
        return None
    return began_us < last.at_us
