"""Checks concurrency limits, strict ordering and rate limits (P3).

Concurrency is measured by what executors actually run. A node that was declared dead or cut off keeps running its jobs
until it notices, and each side of a partition has its own permits, so those faults are exemptions. A death alone is not
an exemption: the dead node's runs are over, and the next owner knows what the other nodes run.

Rate limits are checked when the owner of the delayed shard assigns a job. The actual start is too imprecise, because
the job must first travel to its worker and may wait there.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from ...codec.matching import read_param
from ...core.schema.entries import Assigned, Unassigned
from ...core.schema.values import JobId, LimitSpec, Run, RunReport, TaskSpec
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from .accounts import Accounts, goes_on
from .promises import shortly_us
from .troubles import Troubles

_SLACK = 1.1
"""The tolerance factor for rate limits, which allows for clock drift and network delay."""


@dataclass(slots=True)
class _Place:
    """The usage of one limit, or of one argument value of a per-argument limit.

    Attributes:
        runs: The start time of each active run.
        awaiting_retry: The time at which the last attempt ended, for each job that waits for a retry.
        assigned: The time and the job of each recent assignment.
        started: The jobs that have started since their last assignment.
    """

    limit: LimitSpec
    runs: dict[tuple[JobId, Node], int] = field(default_factory=dict[tuple[JobId, Node], int])
    tries: dict[JobId, int] = field(default_factory=dict[JobId, int])
    lent: deque[tuple[int, JobId]] = field(default_factory=deque[tuple[int, JobId]])
    begun: set[JobId] = field(default_factory=set[JobId])


def _holds_permit(job: JobId, node: Node) -> bool:
    """Whether a run counts against its limits. The one that does not is a thread whose process has to exit."""
    return not (node.is_over or (node.notes.left and node.executor.cannot_interrupt(job)))


class LimitChecker:
    """A checker that verifies the concurrency limits and rate limits of tasks."""

    def __init__(
        self, specs: Iterable[TaskSpec], accounts: Accounts, troubles: Troubles, scene: Scene, seen: Counter[str]
    ) -> None:
        self._limits = {spec.name: spec.limits for spec in specs if spec.limits}
        self._accounts = accounts
        self._troubles = troubles
        self._shortly_us = shortly_us(scene)
        self._seen = seen
        self._places: dict[tuple[str, bytes], _Place] = {}

    def _of(self, task: str, params: bytes) -> list[_Place]:
        found: list[_Place] = []
        for limit in self._limits.get(task, ()):
            value = (read_param(params, limit.by) or b"") if limit.by else b""
            found.append(self._places.setdefault((limit.name, value), _Place(limit)))
        return found

    def on_begin(self, run: Run, node: Node, at_us: int) -> None:
        """Check that a starting run has a permit and does not overtake an earlier job.

        Raises:
            InvariantViolation: The run exceeds a concurrency limit or breaks strict ordering.
        """
        for place in self._of(run.header.task, run.params):
            place.runs = {it: since for it, since in place.runs.items() if _holds_permit(*it)}
            place.tries.pop(run.job, None)
            place.begun.add(run.job)
            place.runs[run.job, node] = at_us
            limit = place.limit
            if limit.running and len(place.runs) > limit.running:
                self._judge(place, f"{len(place.runs)} jobs run concurrently under limit {limit.name}", run.job)
            waiting = [job for job in place.tries if not self._accounts.jobs[job].is_over] if limit.in_order else []
            if waiting:
                self._judge(place, f"a job under limit {limit.name} overtook a job that waits for a retry", run.job)
            self._seen["limit: all permits taken"] += len(place.runs) == limit.running

    def _judge(self, place: _Place, what: str, job: JobId) -> None:
        since_us = min([*place.runs.values(), *place.tries.values()]) - self._shortly_us
        troubles = self._troubles
        living = [node for node in troubles.processes if not node.is_over]
        may_be_lost = troubles.may_be_lost(1, since_us)  # if so, the next owner cannot know which nodes to query
        if not (troubles.excuse(living, since_us) or may_be_lost or troubles.two_owners_us >= since_us):
            raise BrokenPromise(f"P3: {what}", job)
        self._seen["exempt: concurrency limit exceeded"] += 1

    def on_end(self, run: Run, node: Node, report: RunReport, at_us: int) -> None:
        """Release the permits of a finished run."""
        for place in self._of(run.header.task, run.params):
            place.runs.pop((run.job, node), None)
            if place.limit.in_order and goes_on(report):
                place.tries[run.job] = at_us

    def after(self, node: Node, step: Step) -> None:
        """Check the assignments that the owner of the delayed shard made in this step.

        Raises:
            InvariantViolation: The assignments exceed a rate limit.
        """
        for name, entry in step.entries:
            if name != "delayed":
                continue
            if isinstance(entry, Unassigned):
                self._take_back(entry.jobs)
            elif isinstance(entry, Assigned):
                self._on_lent(entry.jobs, step.at_us)

    def _take_back(self, jobs: Sequence[JobId]) -> None:
        for place in self._places.values():
            if place.limit.starts:
                place.lent = deque(it for it in place.lent if it[1] not in jobs)

    def _on_lent(self, jobs: Sequence[JobId], at_us: int) -> None:
        for job in jobs:
            account = self._accounts.jobs.get(job)
            for place in self._of(account.task, account.asked[0].params) if account and account.asked else ():
                limit = place.limit
                if not limit.starts:
                    continue
                if job not in place.begun:  # the previous owner died before its assignment reached another node
                    place.lent = deque(it for it in place.lent if it[1] != job)
                place.begun.discard(job)
                place.lent.append((at_us, job))
                while place.lent[0][0] < at_us - limit.per_ms * 1000 / _SLACK:
                    place.lent.popleft()
                self._seen["limit: rate-limited start"] += 1
                if len(place.lent) > limit.starts + limit.burst - 1 and self._are_starts_known(place.lent[0][0]):
                    raise BrokenPromise(
                        f"P3: {len(place.lent)} starts under limit {limit.name} within {limit.per_ms} ms", job
                    )

    def _are_starts_known(self, since_us: int) -> bool:
        """Return whether the owner can know of every start since `since_us`.

        In seed 92530013 it could not, because a power cut destroyed the tail of the only journal.
        """
        return self._troubles.two_owners_us < since_us and not self._troubles.remains.lost_since(since_us)
