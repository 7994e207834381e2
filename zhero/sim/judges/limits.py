"""Limits of tasks (P3): never more at once than one allows, one after another where that was asked for, at its pace.

What counts is what executors really run. A node that was given up, or is cut off, goes on with what it runs until it
notices, and each side of a split has its own places: such troubles excuse what they explain. A death alone does not:
what the dead one ran is over, and whoever counts next knows what the others run.

Starts are judged where they are given away, by the owner of the delayed queue: from there a job has a way to go, and
may wait at its executor.

State: what runs of each limit, or waits for its next try; when starts were given away. Bound: the jobs of the world.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from ...codec.matching import read_param
from ...core.schema.entries import Lent, Returned
from ...core.schema.values import Finished, JobId, Limit, Run, TaskSpec
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from .accounts import Accounts, goes_on
from .promises import shortly_us
from .troubles import Troubles

_SLACK = 1.1
"""Clocks of homes go wrong, and starts have a way to go."""


@dataclass(slots=True)
class _Place:
    """One limit, or one for one value of a param.

    Attributes:
        runs: since when.
        tries: that are over, and another follows.
        lent: when starts were given away; `begun`: jobs that have used theirs.
    """

    limit: Limit
    runs: dict[tuple[JobId, Node], int] = field(default_factory=dict[tuple[JobId, Node], int])
    tries: dict[JobId, int] = field(default_factory=dict[JobId, int])
    lent: deque[tuple[int, JobId]] = field(default_factory=deque[tuple[int, JobId]])
    begun: set[JobId] = field(default_factory=set[JobId])


def _holds_permit(job: JobId, node: Node) -> bool:
    """Whether a run counts against its limits. The one that does not is a thread whose process has to exit."""
    return not (node.is_over or (node.notes.left and node.executor.cannot_interrupt(job)))


class Limits:
    """Checks what runs of tasks that have limits."""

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
        """Judge a run that begins.

        Raises:
            BrokenPromise: a limit has no place for it.
        """
        for place in self._of(run.header.task, run.params):
            place.runs = {it: since for it, since in place.runs.items() if _holds_permit(*it)}
            place.tries.pop(run.job, None)
            place.begun.add(run.job)
            place.runs[run.job, node] = at_us
            limit = place.limit
            if limit.running and len(place.runs) > limit.running:
                self._judge(place, f"{len(place.runs)} jobs of {limit.name} run at once", run.job)
            waiting = [job for job in place.tries if not self._accounts.jobs[job].is_over] if limit.in_order else []
            if waiting:
                self._judge(place, f"a job of {limit.name} passes one that waits for its next try", run.job)
            self._seen["limit: all places taken"] += len(place.runs) == limit.running

    def _judge(self, place: _Place, what: str, job: JobId) -> None:
        since_us = min([*place.runs.values(), *place.tries.values()]) - self._shortly_us
        troubles = self._troubles
        living = [node for node in troubles.processes if not node.is_over]
        may_be_lost = troubles.may_be_lost(1, since_us)  # then nobody knows whom to ask what runs
        if not (troubles.excuse(living, since_us) or may_be_lost or troubles.two_owners_us >= since_us):
            raise BrokenPromise(f"P3: {what}", job)
        self._seen["excused: more at once than the limit"] += 1

    def on_end(self, run: Run, node: Node, report: Finished, at_us: int) -> None:
        """A run is over."""
        for place in self._of(run.header.task, run.params):
            place.runs.pop((run.job, node), None)
            if place.limit.in_order and goes_on(report):
                place.tries[run.job] = at_us

    def after(self, node: Node, step: Step) -> None:
        """Judge what the owner of the delayed queue gives away.

        Raises:
            BrokenPromise: more starts than a limit allows.
        """
        for name, entry in step.entries:
            if name != "delayed":
                continue
            if isinstance(entry, Returned):
                self._take_back(entry.jobs)
            elif isinstance(entry, Lent):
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
                if job not in place.begun:  # who had given it away died before anybody had heard so
                    place.lent = deque(it for it in place.lent if it[1] != job)
                place.begun.discard(job)
                place.lent.append((at_us, job))
                while place.lent[0][0] < at_us - limit.per_ms * 1000 / _SLACK:
                    place.lent.popleft()
                self._seen["limit: start paced"] += 1
                if len(place.lent) > limit.starts + limit.burst - 1 and self._are_starts_known(place.lent[0][0]):
                    raise BrokenPromise(f"P3: {len(place.lent)} starts of {limit.name} in {limit.per_ms} ms", job)

    def _are_starts_known(self, since_us: int) -> bool:
        """Whether the owner can know of all since then. Seed 92530013: a power cut took the end of the only journal."""
        return self._troubles.two_owners_us < since_us and not self._troubles.remains.lost_since(since_us)
