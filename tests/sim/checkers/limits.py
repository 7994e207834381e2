"""Checks concurrency limits, strict FIFO ordering and rate limits (guarantee P3).

The owner enforces these limits. The checker measures concurrency by counting the jobs that executors actually run. A
concurrency limit is allowed to be exceeded in three cases:

- A live worker or primary of one of the jobs was declared dead or was cut off. That node keeps running its jobs until
  it learns what has happened.
- The network is partitioned. Each group of nodes then applies the limit separately.
- A process died with a copy of one of the jobs, while its backups were dead or not established yet.

A single crash or a graceful stop does not allow a limit to be exceeded. The node's jobs have stopped, and a new owner
finds out which jobs the other nodes are running. `order.py` checks the order of first starts.

The values of a limit are the highest that deploys and overrides may have given it (see `model/overrides.py`).

Rate limits are checked when the owner assigns a job to a worker. The time of the actual start is too imprecise, because
the job must first be sent to its worker and might wait there.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from zhero._model.codec.matching import read_param
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.entries import Assigned, Unassigned
from zhero._model.schema.ids import JobId
from zhero._model.schema.overrides import NO_KEY, SetLimit
from zhero._model.schema.requests import RetryFailedJob
from zhero._model.schema.values import Run, RunReport, TaskSpec

from ..coverage import count_exemption
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation, TraceStep
from .definitions import DefinitionHistory
from .fault_history import FaultHistory
from .job_history import JobHistories, runs_again
from .overrides import OverrideChecker
from .runs import fault_window_us

_SLACK = 1.1
"""The factor by which a measured rate is allowed to exceed its limit, because of clock drift and network delay."""
_OVERRIDE_PER_MS = 1_000
"""The period of the rates that the workload's overrides have."""


@dataclass(slots=True)
class _LimitUsage:
    """The current usage of one concurrency limit or rate limit.

    If a limit applies separately to each value of a task argument, each value has its own `_LimitUsage`. So has
    each host or node, for a limit per host or per node.

    Attributes:
        key: The encoded value of the task argument, or `NO_KEY`.
        runs: The time at which each running job was assigned.
        awaiting_retry: For each job that waits for a retry, the time at which its last attempt ended.
        assigned: The jobs that were recently assigned to a worker, each with the time of the assignment.
        started: The jobs that have started since they were last assigned to a worker.
    """

    limit: LimitSpec
    key: bytes
    runs: dict[tuple[JobId, SimNode], int] = field(default_factory=dict[tuple[JobId, SimNode], int])
    awaiting_retry: dict[JobId, int] = field(default_factory=dict[JobId, int])
    assigned: deque[tuple[int, JobId]] = field(default_factory=deque[tuple[int, JobId]])
    started: set[JobId] = field(default_factory=set[JobId])


def _holds_permit(job: JobId, node: SimNode) -> bool:
    """Return whether a job that was started on this node still counts against the concurrency limits of its task."""
    # The job no longer counts if the node has exited, or if the node has left the cluster but cannot interrupt the
    # job's thread.
    return not (node.has_exited or (node.observed.has_left and node.executor.cannot_interrupt(job)))


class LimitChecker:
    """A checker that verifies the concurrency limits and rate limits of tasks."""

    def __init__(
        self,
        definitions: DefinitionHistory,
        overrides: OverrideChecker,
        histories: JobHistories,
        fault_history: FaultHistory,
        scenario: Scenario,
        coverage: Counter[str],
    ) -> None:
        self._limits: dict[str, dict[str, LimitSpec]] = {}  # task -> the limits of all its versions, by name
        self._definitions = definitions
        self._overrides = overrides
        self._histories = histories
        self._fault_history = fault_history
        self._fault_window_us = fault_window_us(scenario)
        self._coverage = coverage
        self._usages: dict[tuple[str, bytes], _LimitUsage] = {}
        self._given_up: set[JobId] = set()  # the jobs that were missing when an operator gave a queue up
        self._waiting_owners: set[SimNode] = set()  # the owners that wait for the queue of a dead owner

    def _get_usages(self, task: str, params: bytes, node: SimNode | None = None) -> list[_LimitUsage]:
        found: list[_LimitUsage] = []
        for limit in self._limits.get(task, {}).values():
            key = value = (read_param(params, limit.by) or NO_KEY) if limit.by else NO_KEY
            if limit.per and node is not None:
                value = node.engine.status.me.host.encode() if limit.per == "host" else node.incarnation.node
            found.append(self._usages.setdefault((limit.name, value), _LimitUsage(limit, key)))
        return found

    def _loosest(self, usage: _LimitUsage, since_us: int, now_us: int) -> LimitSpec:
        """Return a limit with the highest values that deploys and overrides may have given it since `since_us`."""
        limit = self._loosest_declared(usage.limit, since_us)
        # An override gives a task its own limit, but no other limit that the task's code lacks.
        applies = limit.running or limit.starts or limit.name.endswith("()")
        has_calls = self._overrides.model.calls
        return self._overrides.model.loosest(limit, usage.key, since_us, now_us) if applies and has_calls else limit

    def _find_missed_override(self, usage: _LimitUsage, since_us: int, now_us: int) -> str:
        keys = [(usage.limit.name, NO_KEY), (usage.limit.name, usage.key)]
        return self._overrides.find_exemption(keys, since_us, now_us)

    def _loosest_declared(self, limit: LimitSpec, since_us: int) -> LimitSpec:
        """Return `limit` with the highest values that deploys may have given it since `since_us`.

        If some task may have lacked the limit in that time, return a limit that restricts nothing.
        """
        versions = [
            next((version for version in spec.limits if version.name == limit.name), None)
            for task, limits in self._limits.items()
            if limit.name in limits
            for spec in self._definitions.versions_since(task, since_us - self._fault_window_us)
        ]
        known = [version for version in versions if version is not None]
        if not known or len(known) < len(versions):
            return replace(limit, running=0, starts=0)
        return replace(limit, running=max(item.running for item in known), starts=max(item.starts for item in known))

    def on_run_start(self, run: Run, node: SimNode, at_us: int) -> None:
        """Check that a job that is starting exceeds no concurrency limit and respects strict FIFO order.

        Raises:
            InvariantViolation: The job exceeds a concurrency limit or breaks strict ordering.
        """
        for usage in self._get_usages(run.header.task, run.params, node):
            usage.runs = {key: since for key, since in usage.runs.items() if _holds_permit(*key)}
            usage.awaiting_retry.pop(run.job, None)
            usage.started.add(run.job)
            usage.runs[run.job, node] = self._histories.jobs[run.job].assigned_us or at_us
            limit = self._loosest(usage, min(usage.runs.values()), at_us)
            if limit.running and len(usage.runs) > limit.running:
                message = f"the limit {limit.name} is exceeded: {len(usage.runs)} jobs are running at once"
                missed = self._find_missed_override(usage, min(usage.runs.values()), at_us)
                self._require_exemption(usage, message, run.job, missed)
            waiting = (
                [job for job in usage.awaiting_retry if not self._histories.jobs[job].is_finished]
                if limit.in_order
                else []
            )
            if waiting:
                self._require_exemption(
                    usage,
                    f"a job started while an earlier job was waiting for a retry, but the limit {limit.name} requires "
                    "FIFO order",
                    run.job,
                )
            self._coverage["limit: all permits taken"] += len(usage.runs) == limit.running
            self._coverage["limit: all permits of an override taken"] += bool(self._overrides.model.calls) and (
                len(usage.runs) == limit.running != self._loosest_declared(usage.limit, at_us).running
            )
            self._coverage["limit: all permits of a host taken"] += (
                limit.per == "host" and len(usage.runs) == limit.running
            )

    def _require_exemption(self, usage: _LimitUsage, message: str, job: JobId, missed_override: str = "") -> None:
        since_us = min([*usage.runs.values(), *usage.awaiting_retry.values()]) - self._fault_window_us
        fault_history = self._fault_history
        jobs = [*[job for job, _ in usage.runs], *usage.awaiting_retry]
        primaries = [node for job in jobs for node in self._histories.jobs[job].primaries]
        involved = [node for node in (*[worker for _, worker in usage.runs], *primaries) if not node.has_exited]
        exemption = (
            fault_history.find_fault(involved, since_us)
            or fault_history.find_partitioned_owners(since_us)
            # The next owner of the delayed shard then cannot know which nodes to query.
            or fault_history.find_lost_copies(jobs, 1, since_us)
            or ("the queue of a dead owner was given up" if not self._given_up.isdisjoint(usage.awaiting_retry) else "")
            or self._find_repeated_run(usage)
            or missed_override
        )
        if not exemption:
            raise InvariantViolation(f"P3: {message}", job)
        count_exemption(self._coverage, "P3: a concurrency limit or strict order was violated", exemption)

    def _find_repeated_run(self, usage: _LimitUsage) -> str:
        """Name a run from an outdated copy. A merge removes its job and so its permit, but the run continues."""
        # The checker of runs has already required a fault for that repetition, however long ago the fault was.
        for (job, _), assigned_us in usage.runs.items():
            history = self._histories.jobs[job]
            if history.is_finished and history.finishes[-1].at_us < assigned_us:
                return "a job that had finished was running again"
        return ""

    def on_run_end(self, run: Run, node: SimNode, report: RunReport, at_us: int) -> None:
        """Stop counting a job against its concurrency limits, because it has finished running."""
        for usage in self._get_usages(run.header.task, run.params, node):
            usage.runs.pop((run.job, node), None)
            if usage.limit.in_order and runs_again(report):
                usage.awaiting_retry[run.job] = at_us

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check that the jobs that were assigned to workers in this simulation step do not exceed a rate limit.

        Raises:
            InvariantViolation: The assignments exceed a rate limit.
        """
        specs: Sequence[TaskSpec] = step.argument if step.method == "define" else ()
        for spec in specs:
            for limit in spec.limits:
                self._limits.setdefault(spec.name, {}).setdefault(limit.name, limit)
        for _, call in step.calls:
            if isinstance(call, SetLimit) and call.name.endswith("()"):
                self._limits.setdefault(call.name.removesuffix("()"), {}).setdefault(call.name, LimitSpec(call.name))
        self._record_given_up(node, step)
        for name, entry in step.entries:
            if name != "delayed":
                continue
            if isinstance(entry, Unassigned):
                self._forget_assignments(entry.jobs)
            elif isinstance(entry, Assigned):
                self._on_assigned(entry.jobs, step.at_us)

    def _record_given_up(self, node: SimNode, step: TraceStep) -> None:
        """Record the missing jobs if an operator retries a job that waits for the queue of a dead owner."""
        retried = [call.job for _, call in step.calls if isinstance(call, RetryFailedJob)]
        for owner in self._waiting_owners if retried else ():
            log = None if owner.has_exited else owner.engine.status.shards.delayed
            if log is not None and any(map(log.shard.jobs.is_live, retried)):
                jobs = [job for usage in self._usages.values() for job in usage.awaiting_retry]
                self._given_up.update(job for job in jobs if job not in log.shard)
        delayed = node.engine.status.shards.delayed
        if delayed is not None and delayed.shard.queue.expects_older_jobs:
            self._waiting_owners.add(node)
        else:
            self._waiting_owners.discard(node)

    def _forget_assignments(self, jobs: Sequence[JobId]) -> None:
        for usage in self._usages.values():
            if usage.assigned:
                usage.assigned = deque(assignment for assignment in usage.assigned if assignment[1] not in jobs)

    def _on_assigned(self, jobs: Sequence[JobId], at_us: int) -> None:
        for job in jobs:
            history = self._histories.jobs.get(job)
            for usage in (
                self._get_usages(history.task, history.enqueues[0].params) if history and history.enqueues else ()
            ):
                limit = self._loosest(usage, at_us - 1000 * max(usage.limit.per_ms, _OVERRIDE_PER_MS), at_us)
                if not limit.starts:
                    continue
                if job not in usage.started:  # the previous owner died before its assignment reached another node
                    usage.assigned = deque(assignment for assignment in usage.assigned if assignment[1] != job)
                usage.started.discard(job)
                usage.assigned.append((at_us, job))
                while usage.assigned[0][0] < at_us - limit.per_ms * 1000 / _SLACK:
                    usage.assigned.popleft()
                self._coverage["limit: rate-limited start"] += 1
                if len(usage.assigned) > limit.starts + limit.burst - 1:
                    self._require_unknown_starts(usage, limit, job)

    def _require_unknown_starts(self, usage: _LimitUsage, limit: LimitSpec, job: JobId) -> None:
        """Fail unless the owner may lack the record of some recent starts under a rate limit."""
        fault_history, since_us = self._fault_history, usage.assigned[0][0]
        exemption = fault_history.find_partitioned_owners(since_us)
        exemption = exemption or self._find_missed_override(usage, since_us, usage.assigned[-1][0])
        if not exemption and fault_history.two_owners_at_us >= since_us:
            # A stalled owner has not replicated its latest assignments.
            exemption = fault_history.find_any_fault(since_us)
        # In seed 92530013, a power cut destroyed the latest writes of the only journal.
        if not exemption and fault_history.disk_history.lost_since(since_us) and fault_history.may_be_lost(1, since_us):
            exemption = "a disk lost data"
        # In seed 750697664, the only process restarted without a journal, so no record of its starts could remain.
        if not exemption and fault_history.was_emptied(since_us):
            exemption = "the last process exited without a journal"
        if not exemption:
            raise InvariantViolation(
                f"P3: {len(usage.assigned)} jobs started within {limit.per_ms} ms, "
                f"which exceeds the rate limit {limit.name}",
                job,
            )
        count_exemption(self._coverage, "P3: a rate limit was exceeded", exemption)
