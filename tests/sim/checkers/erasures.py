"""Checks that an erasure removes exactly the earlier jobs that it names, and that none returns (guarantees P1 and P9).

- A job is erased only if a call has named it or its tags. A job that was enqueued after that call is never erased,
  whatever the error of any wall clock.
- No primary assigns an erased job. A node that has confirmed the erasure has no exemption.
- Once the cluster has recovered, no shard, replica or journal of a running node has an erased job or its result.

The checker takes the time of a job from its calls and log entries, and not from the engine.
"""

from collections import Counter
from dataclasses import dataclass, field

from zhero._core.shard.shard import Shard
from zhero._model.rules.erasures import key_of_job, keys_matching
from zhero._model.schema.entries import Assigned, Erased, Put, Replaced
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.requests import Answer, Call

from ..coverage import count_exemption
from ..environment.calendar import WALL_CLOCK_STEP_MS
from ..processes.node import SimNode
from ..trace import InvariantViolation, TraceStep
from .fault_history import FaultHistory
from .job_history import JobHistories
from .pauses import CLOCK_ERROR_US
from .staleness import Staleness

_ROUNDING_US = 2_000 * WALL_CLOCK_STEP_MS
"""The error of two conversions between an engine's clock and its own wall clock."""


@dataclass(slots=True)
class _Erasure:
    """One erasure, which several calls can repeat.

    Attributes:
        at_us, until_us: The true times between which the members have read the clocks that the calls name.
        informed: For each process that a reply has shown to have stored the erasure, the time of that reply.
        swept: The processes that a reply has shown to have removed the jobs.
        sweeping: The processes that a reply has shown to be removing them. They may still assign such a job.
    """

    at_us: int
    until_us: int
    informed: dict[SimNode, int] = field(default_factory=dict[SimNode, int])
    swept: set[SimNode] = field(default_factory=set[SimNode])
    sweeping: set[SimNode] = field(default_factory=set[SimNode])


@dataclass(slots=True)
class _Origin:
    """When a job was created, and which erasures name it. A custom id or a repeated call can create it again.

    Attributes:
        whole: The job's workflow, or the job itself.
    """

    whole: JobId
    keys: set[bytes]
    first_us: int
    last_us: int
    is_unambiguous: bool = True


class ErasureChecker:
    """A checker that verifies erasures.

    Args:
        drift_ppm: The maximum drift of an engine's clock.
    """

    def __init__(
        self,
        histories: JobHistories,
        fault_history: FaultHistory,
        staleness: Staleness,
        drift_ppm: int,
        coverage: Counter[str],
    ) -> None:
        self._histories = histories
        self._fault_history = fault_history
        self._staleness = staleness
        self._drift_ppm = drift_ppm
        self._coverage = coverage
        self._erasures: dict[bytes, dict[int, _Erasure]] = {}  # by key and version
        self._readings: dict[tuple[NodeId, int], tuple[int, int]] = {}  # the start and end of the query for each clock
        self._origins: dict[JobId, _Origin] = {}

    def on_answer(self, node: SimNode, call: Call, since_us: int, answer: Answer, at_us: int) -> None:
        """Record which members have confirmed an erasure."""
        if not (isinstance(call, EraseJobs) and isinstance(answer, ErasureState)):
            return
        self._readings = dict.fromkeys(answer.clocks, (since_us, at_us)) | self._readings
        members = {status.member.incarnation for status in node.engine.status.members(node.clock.now_ms())}
        replied = [
            process
            for process in self._fault_history.processes
            if process.incarnation in members and process.address not in answer.unreachable
            if self._fault_history.apart_until_us(node, process) < since_us and 0 <= process.joined_at_us < since_us
        ]
        for erasure in [self._erasures[key][call.at_ms] for key in call.keys]:
            erasure.informed = dict.fromkeys(replied, at_us) | erasure.informed
            for process in replied:
                (erasure.sweeping if process.address in answer.sweeping else erasure.swept).add(process)
        self._coverage["erasure with an absent member"] += bool(answer.unreachable)

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check the jobs that a step erases or assigns. Call this before any checker that follows cancellations.

        Raises:
            InvariantViolation: A job was erased without a cause, or an erased job was assigned.
        """
        for _, call in step.calls:
            if isinstance(call, EraseJobs) and call.keys:
                self._record_call(call)
        for _, entry in step.entries:
            if isinstance(entry, Put):
                self._record_origins(entry, step.at_us)
            elif isinstance(entry, Replaced) and entry.header is not None and entry.job in self._origins:
                self._origins[entry.job].keys.update(keys_matching(entry.header.carried))  # those of a duplicate
            elif isinstance(entry, Erased):
                self._on_erased(entry.jobs, step.at_us)
            elif isinstance(entry, Assigned) and self._erasures:
                for job in entry.jobs:
                    self._check_assigned(node, job, step.at_us)

    def _record_call(self, call: EraseJobs) -> None:
        times_us = [at_us for clock in call.clocks for at_us in self._true_times_us(*clock)] or [0]
        for key in call.keys:
            erasure = self._erasures.setdefault(key, {}).setdefault(call.at_ms, _Erasure(min(times_us), 0))
            erasure.at_us, erasure.until_us = min(erasure.at_us, *times_us), max(erasure.until_us, *times_us)

    def _true_times_us(self, member: NodeId, wall_ms: int) -> tuple[int, ...]:
        """Return the bounds of the true time at which a member's clock shows `wall_ms`, or () for an unknown member."""
        if (member, wall_ms) in self._readings:
            return self._readings[member, wall_ms]
        # A corrupted frame names a moment that no member has read. The member cannot know that, and uses it.
        known_ms = [read_ms for node, read_ms in self._readings if node == member]
        if not known_ms:
            return ()
        read_ms = min(known_ms, key=lambda read_ms: abs(read_ms - wall_ms))
        (start_us, end_us), shift_us = self._readings[member, read_ms], 1000 * (wall_ms - read_ms)
        drift_us = abs(shift_us) * self._drift_ppm // 1_000_000
        return start_us + shift_us - drift_us, end_us + shift_us + drift_us

    def _record_origins(self, entry: Put, at_us: int) -> None:
        for (job, _), header in zip(entry.jobs, entry.headers(), strict=True):
            whole = job if header.step is None else header.step.flow
            keys = {*keys_matching(header.carried), key_of_job(job), key_of_job(whole)}
            origin = self._origins.setdefault(job, _Origin(whole, keys, at_us, at_us))
            origin.is_unambiguous &= origin.keys == keys and header.unique is None
            origin.keys, origin.last_us = origin.keys | keys, at_us

    def _on_erased(self, jobs: list[JobId], at_us: int) -> None:
        self._coverage["job erased"] += len(jobs)
        self._histories.cancelled.update(jobs)
        for history in map(self._histories.logged, jobs):
            history.cancel_requested_us, history.was_erased = history.cancel_requested_us or at_us, True
        # Scheduled runs and the parts of a broadcast have no origin. A step takes its workflow along.
        origins = {job: self._origins[job] for job in jobs if job in self._origins}
        named = {origin.whole for job, origin in origins.items() if self._is_named(job, origin, at_us)}
        for job in [job for job, origin in origins.items() if origin.whole not in named]:
            raise InvariantViolation("P1: a job was erased, but no erasure has named it since its enqueue", job)

    def _is_named(self, job: JobId, origin: _Origin, now_us: int) -> bool:
        calls = [(enqueue.node, enqueue.at_us) for enqueue in self._histories.logged(job).enqueues]
        first_us = min([origin.first_us, *[at_us for _, at_us in calls]])
        # An engine measures the age of a job with its own clock.
        error_us = _ROUNDING_US + self._drift_ppm * (now_us - first_us) // 1_000_000
        return any(
            not calls or any(at_us <= erasure.informed.get(node, at_us) for node, at_us in calls)
            for erasure in self._naming(origin)
            if first_us <= erasure.until_us + error_us
        )

    def _naming(self, origin: _Origin) -> list[_Erasure]:
        return [erasure for key in sorted(origin.keys) for erasure in self._erasures.get(key, {}).values()]

    def _removing(self, job: JobId) -> list[_Erasure]:
        """Return the confirmed erasures that must remove a job."""
        origin = self._origins.get(job)
        if origin is None or not origin.is_unambiguous:
            return []
        return [it for it in self._naming(origin) if it.swept and origin.last_us < it.at_us - CLOCK_ERROR_US]

    def _check_assigned(self, node: SimNode, job: JobId, at_us: int) -> None:
        for erasure in self._removing(job):
            if node in erasure.sweeping - erasure.swept:
                continue
            exemption = "" if node in erasure.swept else self._staleness.find_separation(at_us)
            if not (exemption := exemption or self._find_loss(erasure, at_us)):
                raise InvariantViolation(f"P9: {node.address} assigned a job that was erased", job)
            count_exemption(self._coverage, "P9: an erased job was assigned", exemption)

    def _find_loss(self, erasure: _Erasure, now_us: int) -> str:
        if any(not node.has_exited for node in erasure.swept):
            return ""
        return self._staleness.find_loss(erasure.at_us, 1, now_us)

    def find_remains(self, live_nodes: list[SimNode], now_us: int) -> InvariantViolation | None:
        """Return an error if a node of a recovered cluster still stores an erased job, or else None."""
        erased = {job for job in self._origins if any(not self._find_loss(it, now_us) for it in self._removing(job))}
        for node in live_nodes if erased else ():
            status = node.engine.status
            for shard in (*[log.shard for log in status.shards], *[replica.shard for _, replica in status.replicas]):
                for job in sorted(filter(lambda job: self._has_data(shard, job), erased)):
                    return InvariantViolation(f"P9: a shard of {node.address} still has an erased job", job)
            for job in filter(erased.__contains__, () if node.disk is None else node.disk.stored_jobs()):
                return InvariantViolation(f"P9: the journal of {node.address} still has an erased job", job)
        return None

    def _has_data(self, shard: Shard, job: JobId) -> bool:
        is_step = self._origins[job].whole != job  # Its stored outcome is empty, because the workflow has the result.
        return shard.jobs.find_record(job) is not None or (not is_step and job in shard.results.with_outcomes())
