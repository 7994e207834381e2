"""Checks the occurrences of periodic tasks across a cluster (P4).

For a task that runs on one member per occurrence, the occurrence numbers increase without gaps, and an occurrence
starts only after the previous one has ended and the period has passed. There are three exemptions: an operator action
(stop, start, cancel or a changed definition), a fault, and a second owner, which exists while two nodes have not met.

A cron task has one occurrence per cron time, numbered by that time. Its occurrences do not start early and do not
overlap. Cron times that pass during the previous occurrence are skipped. Of the cron times missed while no node could
run them, only the latest runs. A healthy cluster misses none, and a death may cause misses only during failover.

In the liveness phase, every schedule must start an occurrence within one period plus one run and some slack.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from ...core.schema.entries import Imported, ScheduleAdvanced
from ...core.schema.requests import CancelJob, Enqueue, PauseJobs, StartTask, StopTask
from ...core.schema.values import NO_JOB, Run, TaskSpec
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from ..surroundings.calendar import SKEW_MAX_MS, following, period_ms
from ..workload import Kind
from .accounts import Account, Accounts
from .troubles import Troubles

_SHORTLY_US = 12_000_000
_SLACK_US = 5_000_000
"""How late an occurrence may start in a healthy cluster that has no other work."""
_ROUNDED_US = 2_000
_TOLD_MS = 1_500
"""The maximum time until the primary learns that an occurrence has ended."""
_HANDED_US = 1_500_000
"""The maximum time from the due time to the start of an occurrence in a healthy cluster."""
_NOTICED_MS = 12_000
"""The maximum time for which schedules have no owner after a death."""
_DUE_OFF_US = 500_000
"""The maximum error when a new owner converts due times to its own clock, caused by heartbeat latency."""


@dataclass(slots=True)
class _Line:
    """The latest occurrence of one periodic task.

    Attributes:
        number: The number of the latest occurrence.
        history: The history of the latest occurrence.
        started_us: The start time of its first run.
        last_run_us: The last time that any occurrence started a run. This may be an older occurrence, because a
            schedule that loses its last number in a power cut resumes from an earlier number.
        touched_us: The last time that an operator changed the schedule.
        creator: The address of the process that created the latest occurrence, or "" if it has since restarted.
        merged_number: The occurrence number of another schedule for the task that the creator has imported.
    """

    number: int = 0
    account: Account | None = None
    begun_us: int = 0
    ran_us: int = 0
    touched_us: int = -1
    maker: str = ""
    met: int = 0


class Rounds:
    """A checker that verifies the numbering and timing of periodic tasks (P4)."""

    def __init__(
        self,
        kinds: Iterable[Kind],
        copies: int,
        accounts: Accounts,
        troubles: Troubles,
        scene: Scene,
        seen: Counter[str],
    ) -> None:
        self._copies = copies  # the number of replicas of a schedule
        self._dues: dict[str, tuple[int, int]] = {}  # task -> occurrence number and due time at the last blackout
        self._dues_us = 0
        self._defined: dict[str, dict[str, TaskSpec]] = {}  # address -> its task definitions
        self._kinds = {kind.spec.name: kind for kind in kinds if kind.spec.is_periodic}
        self._accounts = accounts
        self._troubles = troubles
        self._drift_ppm = scene.drift_ppm
        self._seen = seen
        self._lines = {task: _Line() for task in self._kinds}

    def after(self, step: Step) -> None:
        """Record operator actions on schedules, and merges of two schedules for one task."""
        self._note_meetings(step)
        if step.what == "define":
            self._touch(self._changed(step), step.at_us)
        for _, call in step.calls:
            if isinstance(call, (StopTask, StartTask, Enqueue)) and call.task in self._lines:
                self._touch([call.task], step.at_us)
            elif isinstance(call, PauseJobs) and call.task in self._lines:
                self._touch([call.task], step.at_us + 1000 * call.for_ms)
            elif isinstance(call, CancelJob):
                account = self._accounts.jobs.get(call.job)
                if account is None:
                    self._touch(self._lines, step.at_us)  # the id may belong to a future occurrence
                elif account.number:
                    self._touch([account.task], step.at_us)

    def _note_meetings(self, step: Step) -> None:
        """Record when the owner imports a second schedule for a task. The higher occurrence number wins.

        In seed 91270174, such a schedule arrived from a replica 15 s after a restart.
        """
        for line in self._lines.values() if step.what == "recovered" else ():
            if line.maker == step.node:
                line.maker = ""
        for _, entry in step.entries:
            if isinstance(entry, ScheduleAdvanced) and entry.header.task in self._lines:
                self._lines[entry.header.task].maker = step.node
            for plan in entry.chunk.schedules if isinstance(entry, Imported) else ():
                if plan.task in self._lines and self._lines[plan.task].maker == step.node:
                    self._lines[plan.task].met = plan.number

    def _changed(self, step: Step) -> Iterable[str]:
        """Return the tasks whose definitions may have changed in a "define" step.

        A node that restarts from its journal with identical definitions changes nothing.
        """
        before, now = self._defined.get(step.node, {}), {spec.name: spec for spec in step.given}
        self._defined[step.node] = now
        if not self._troubles.remains.everywhere or not before:
            return self._lines
        return [task for task in self._lines if before.get(task) != now.get(task)]

    def _touch(self, tasks: Iterable[str], at_us: int) -> None:
        for task in tasks:
            self._lines[task].touched_us = max(self._lines[task].touched_us, at_us)

    def on_begin(self, account: Account, run: Run, node: Node, at_us: int) -> None:
        """Check the first run of each occurrence against the previous occurrence.

        Raises:
            InvariantViolation: The occurrence is early, overlaps, repeats or follows a gap, without an exemption.
        """
        line = self._lines.get(account.task)
        if line is None or not account.number or account.parent != NO_JOB:
            return
        line.ran_us = at_us
        if len(account.ran) > 1:
            # the schedule resumed from an earlier number and has reached this one again
            if account.number > line.number:
                line.number, line.account, line.begun_us = account.number, account, at_us
            return
        self._seen["occurrence"] += 1
        if self._spec(account.task).cron:
            why = self._why_not_by_calendar(line, account, node, at_us)
        else:
            why = self._why_not(line, account, at_us)
        touched_us = max(line.touched_us, self._troubles.two_owners_us)
        if why and touched_us < line.begun_us - _SLACK_US and not self._may_be_forgotten():
            excuse = self._troubles.any(line.begun_us - _SHORTLY_US)
            if not excuse:
                raise BrokenPromise(f"P4: {why} on {node.place}, without any fault", run.job, account.task)
            if self._copies and self._troubles.only_blackouts(line.begun_us - _SHORTLY_US):
                raise BrokenPromise(f"P4: {why} on {node.place}, with all journals intact", run.job, account.task)
            self._seen["exempt: irregular occurrence"] += 1
        line.number, line.account, line.begun_us = account.number, account, at_us

    def _may_be_forgotten(self) -> bool:
        """Return whether a schedule without backups may have been lost with its owner.

        The next owner then numbers occurrences by a different clock, while slow workers still start the old owner's
        assignments.
        """
        return not self._copies and any(
            one.is_over and (one.was_killed or one.notes.hurried) for one in self._troubles.processes
        )

    def on_blackout(self, nodes: list[Node], at_us: int) -> None:
        """Record the due time of each schedule just before a clean blackout."""
        self._dues, self._dues_us = {}, at_us
        for node in nodes:
            delayed = node.engine.shards.delayed
            if delayed is not None and node.disk is not None:
                for task, plan in delayed.shard.schedules.items():
                    if task in self._lines and plan.is_waiting:
                        self._dues[task] = (plan.number, node.clock.true_us(plan.due_at_ms))

    def check_dues(self, node: Node) -> None:
        """Check that no due time has moved later when a new owner resumes the schedules after a blackout.

        Raises:
            InvariantViolation: An occurrence was postponed.
        """
        if not self._dues or node.began_us < self._dues_us:
            return
        delayed = node.engine.shards.delayed
        if delayed is None or delayed.is_frozen:
            return
        dues, self._dues = self._dues, {}
        if not self._troubles.only_blackouts(self._dues_us - _SHORTLY_US):
            return
        for task, (number, due_us) in dues.items():
            plan = delayed.shard.schedules.get(task)
            if plan is None or plan.number != number or self._lines[task].touched_us >= self._dues_us - _ROUNDED_US:
                continue
            self._seen["due time kept over a blackout"] += 1
            most_us = due_us + _DUE_OFF_US + 2 * self._drift_ppm * node.clock.us() // 1_000_000
            if plan.is_waiting and node.clock.true_us(plan.due_at_ms) > most_us:
                raise BrokenPromise(f"P4: occurrence {number + 1} was due at {due_us} us but was postponed", task)

    def _why_not(self, line: _Line, account: Account, at_us: int) -> str:
        number, last = account.number, line.account
        if last is None:
            return ""
        if number <= line.number:
            return f"occurrence {number} started after {line.number}"
        if number not in (line.number + 1, line.met + 1):
            return f"occurrence {number} directly follows {line.number}"
        ran = [it for it in last.ran if it.run.number][-1]  # a run after a revival does not count as an occurrence
        if not ran.ended_us:
            return f"occurrence {number} started while {line.number} was running"
        spec = self._spec(account.task)
        period_us = spec.frequency_ms * 1_000_000_000 // (1_000_000 + self._drift_ppm) - _ROUNDED_US
        if not spec.fixed_rate and at_us - ran.ended_us < period_us:
            return f"occurrence {number} started only {(at_us - ran.ended_us) // 1000} ms after {line.number} ended"
        return ""

    def _why_not_by_calendar(self, line: _Line, account: Account, node: Node, at_us: int) -> str:
        self._seen["cron occurrence"] += 1
        instant, last, spec = account.number, line.account, self._spec(account.task)
        wall_ms = node.time_of_day_ms()
        if instant > wall_ms + 2 * SKEW_MAX_MS:
            raise BrokenPromise(f"P4: occurrence {instant} started {instant - wall_ms} ms early", account.task)
        if last is None:
            return ""
        if instant <= line.number:
            return f"occurrence {instant} started after {line.number}"
        ended_us = last.ran[-1].ended_us
        if not ended_us:
            return f"occurrence {instant} started while {line.number} was running"
        # Find the first cron time after the owner must have learned that the previous occurrence had ended.
        from_ms = wall_ms - (at_us - ended_us) // 1000 + _TOLD_MS
        left_out = following(spec.cron, line.number)
        while left_out < min(instant, from_ms):
            left_out = following(spec.cron, left_out)
        due_us = at_us - (wall_ms - left_out - spec.jitter_ms) * 1000
        if left_out == instant or spec.max_late_ms or not self._had_time(due_us):
            return ""
        self._seen["cron time skipped"] += 1
        # Only the latest missed cron time runs, so a skip is valid if no node could start an occurrence since.
        died_ms = wall_ms - (at_us - self._troubles.last_us()) // 1000
        only_deaths = self._troubles.only_mended_deaths(node, line.begun_us - _SHORTLY_US)
        is_touched = line.touched_us >= line.begun_us - _SLACK_US
        if only_deaths and not is_touched and left_out > died_ms + _NOTICED_MS:
            raise BrokenPromise(f"P4: cron time {left_out} was skipped long after a failover", account.task)
        return f"cron time {left_out} was skipped after occurrence {line.number}"

    def _had_time(self, due_us: int) -> bool:
        """Return whether the cluster could start a job due at `due_us`: a node was up, and no live node was stalled."""
        processes = self._troubles.processes
        return all(one.loop.answers(due_us, due_us) for one in processes if not one.is_over) and any(
            one.began_us + _SLACK_US <= due_us and (not one.is_over or due_us + _HANDED_US < one.ended_us)
            for one in processes
        )

    def _spec(self, task: str) -> TaskSpec:
        return self._kinds[task].spec

    # --- liveness -----------------------------------------------------------------------------------------------------

    def patience_us(self) -> int:
        """Return the time within which every schedule of an otherwise idle cluster must start an occurrence."""
        spans_us = [
            1000 * (_longest_ms(kind.spec) + (kind.retries + 1) * (kind.run_ms[1] + kind.backoff_ms[1]))
            for kind in self._kinds.values()
        ]
        return max(spans_us, default=0) + _SLACK_US

    def check_all_go_on(self, living: list[Node], since_us: int) -> None:
        """Check that every schedule exists on one owner and has started a run since `since_us`.

        Raises:
            InvariantViolation: A schedule is lost, is duplicated, or has stopped by itself.
        """
        owners = [node for node in living if any(True for log in node.engine.shards if log.shard.schedules)]
        if len(owners) > 1:
            raise BrokenPromise(f"P6: several nodes own schedules: {', '.join(node.place for node in owners)}")
        plans = {
            task: plan for node in owners for log in node.engine.shards for task, plan in log.shard.schedules.items()
        }
        for task, line in self._lines.items():
            able = [node for node in living if task in node.notes.specs]
            if not able:
                continue
            if task not in plans:
                raise BrokenPromise("P4: a schedule is lost", task)
            works = any(node.notes.capacity for node in able) and self._spec(task).scope == "any"
            if works and not plans[task].stopped and line.ran_us < since_us:
                raise BrokenPromise("P4: a periodic task has stopped running in a healthy cluster", task)


def _longest_ms(spec: TaskSpec) -> int:
    """Return the maximum time between two occurrences of a task whose runs take no time."""
    return 2 * period_ms(spec) + spec.jitter_ms if spec.cron else spec.frequency_ms
