"""When a cluster has rounds of its periodic tasks, whoever owns the schedule and whoever runs them (P4).

Of a task that one member runs per round: numbers grow, none is left out, no round begins before the last one has ended
and its period is over. What a person does to a schedule (stops it, starts it, cancels a round, takes the definition
away) and what goes wrong with processes excuses a gap or a repetition, and so does a second owner: of nodes that have
not met yet each has its own. Nothing else does.

A task that runs by the calendar has a round for each instant, numbered by it and not before it, and these do not
overlap either. Instants that became due while the last round still ran are left out. So are those that were missed
while nobody could begin them, but for the latest: while all is well none is, and whoever dies, none after the seconds
that it takes to notice.

At the end, when nothing is wrong and there is nothing else to do, every schedule has to go on: a round begins within a
period, the length of a run, and a while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from ...core.schema.entries import Advanced, Imported
from ...core.schema.requests import Cancel, Enqueue, PauseJobs, StartTask, StopTask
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
"""How long a round may be late when nothing is wrong and nobody wants anything else."""
_ROUNDED_US = 2_000
_TOLD_MS = 1_500
"""So long after a round has ended its home may still not know."""
_HANDED_US = 1_500_000
"""So long after it was due at most a round begins while all is well."""
_NOTICED_MS = 12_000
"""So long after a death at most nobody owns the schedules."""
_DUE_OFF_US = 500_000
"""Whoever takes a schedule over puts its due times on its own clock: late by what a beat was under way."""


@dataclass(slots=True)
class _Line:
    """The rounds of one task: the last one with its account and the beginning of its first run.

    Attributes:
        ran_us: when any round last began a run. With its last number lost to a power cut a schedule counts from an
            earlier one, so that may be one that was there before.
        touched_us: when a person last did something to the schedule.
        maker: place of the process that has made the last round; empty: another has begun there.
        met: number of another schedule of the task that this process has taken in.
    """

    number: int = 0
    account: Account | None = None
    begun_us: int = 0
    ran_us: int = 0
    touched_us: int = -1
    maker: str = ""
    met: int = 0


class Rounds:
    """Checks P4 of all nodes."""

    def __init__(
        self,
        kinds: Iterable[Kind],
        copies: int,
        accounts: Accounts,
        troubles: Troubles,
        scene: Scene,
        seen: Counter[str],
    ) -> None:
        self._copies = copies  # of a schedule
        self._dues: dict[str, tuple[int, int]] = {}  # task -> number and due time when all were killed
        self._dues_us = 0  # when that was
        self._defined: dict[str, dict[str, TaskSpec]] = {}  # place -> the tasks there
        self._kinds = {kind.spec.name: kind for kind in kinds if kind.spec.is_periodic}
        self._accounts = accounts
        self._troubles = troubles
        self._drift_ppm = scene.drift_ppm
        self._seen = seen
        self._lines = {task: _Line() for task in self._kinds}

    def after(self, step: Step) -> None:
        """Note what people do to schedules, and which of them meet."""
        self._note_meetings(step)
        if step.what == "define":
            self._touch(self._changed(step), step.at_us)
        for _, call in step.calls:
            if isinstance(call, (StopTask, StartTask, Enqueue)) and call.task in self._lines:
                self._touch([call.task], step.at_us)
            elif isinstance(call, PauseJobs) and call.task in self._lines:
                self._touch([call.task], step.at_us + 1000 * call.for_ms)
            elif isinstance(call, Cancel):
                account = self._accounts.jobs.get(call.job)
                if account is None:
                    self._touch(self._lines, step.at_us)  # it may be a round that is still to come
                elif account.number:
                    self._touch([account.task], step.at_us)

    def _note_meetings(self, step: Step) -> None:
        """Of two schedules the higher number holds. Seed 91270174: one came in 15 s after a restart, out of a copy."""
        for line in self._lines.values() if step.what == "recovered" else ():
            if line.maker == step.node:
                line.maker = ""
        for _, entry in step.entries:
            if isinstance(entry, Advanced) and entry.header.task in self._lines:
                self._lines[entry.header.task].maker = step.node
            for plan in entry.chunk.plans if isinstance(entry, Imported) else ():
                if plan.task in self._lines and self._lines[plan.task].maker == step.node:
                    self._lines[plan.task].met = plan.number

    def _changed(self, step: Step) -> Iterable[str]:
        """Tasks that somebody may have worked on. Who comes back from a journal with the same ones changes nothing."""
        before, now = self._defined.get(step.node, {}), {spec.name: spec for spec in step.given}
        self._defined[step.node] = now
        if not self._troubles.remains.everywhere or not before:
            return self._lines
        return [task for task in self._lines if before.get(task) != now.get(task)]

    def _touch(self, tasks: Iterable[str], at_us: int) -> None:
        for task in tasks:
            self._lines[task].touched_us = max(self._lines[task].touched_us, at_us)

    def on_begin(self, account: Account, run: Run, node: Node, at_us: int) -> None:
        """A round begins a run: judge the first one of each.

        Raises:
            BrokenPromise: it must not be, or not now.
        """
        line = self._lines.get(account.task)
        if line is None or not account.number or account.parent != NO_JOB:
            return
        line.ran_us = at_us
        if len(account.ran) > 1:
            if account.number > line.number:  # the schedule counts from an earlier one again, and comes past it
                line.number, line.account, line.begun_us = account.number, account, at_us
            return
        self._seen["round"] += 1
        if self._spec(account.task).cron:
            why = self._why_not_by_calendar(line, account, node, at_us)
        else:
            why = self._why_not(line, account, at_us)
        touched_us = max(line.touched_us, self._troubles.two_owners_us)
        if why and touched_us < line.begun_us - _SLACK_US and not self._may_be_forgotten():
            excuse = self._troubles.any(line.begun_us - _SHORTLY_US)
            if not excuse:
                raise BrokenPromise(f"P4: {why} at {node.place}, and nothing has gone wrong", run.job, account.task)
            if self._copies and self._troubles.only_blackouts(line.begun_us - _SHORTLY_US):
                raise BrokenPromise(f"P4: {why} at {node.place}, and all journals are good", run.job, account.task)
            self._seen["excused: a round"] += 1
        line.number, line.account, line.begun_us = account.number, account, at_us

    def _may_be_forgotten(self) -> bool:
        """Whether a schedule may have died with its owner: the next one counts by another clock, and members that were
        late begin what the old one had lent them.
        """
        return not self._copies and any(
            one.is_over and (one.was_killed or one.notes.hurried) for one in self._troubles.processes
        )

    def on_blackout(self, nodes: list[Node], at_us: int) -> None:
        """All of them are killed now, and nothing else is wrong: note when rounds are due."""
        self._dues, self._dues_us = {}, at_us
        for node in nodes:
            delayed = node.engine.shards.delayed
            if delayed is not None and node.disk is not None:
                for task, plan in delayed.shard.plans.items():
                    if task in self._lines and plan.waits:
                        self._dues[task] = (plan.number, node.clock.true_us(plan.due_at_ms))

    def check_dues(self, node: Node) -> None:
        """When somebody goes on with the schedules after a blackout no round is due later than before it.

        Raises:
            BrokenPromise: one is.
        """
        if not self._dues or node.began_us < self._dues_us:
            return
        delayed = node.engine.shards.delayed
        if delayed is None or delayed.frozen:
            return
        dues, self._dues = self._dues, {}
        if not self._troubles.only_blackouts(self._dues_us - _SHORTLY_US):
            return
        for task, (number, due_us) in dues.items():
            plan = delayed.shard.plans.get(task)
            if plan is None or plan.number != number or self._lines[task].touched_us >= self._dues_us - _ROUNDED_US:
                continue
            self._seen["due time kept over a blackout"] += 1
            most_us = due_us + _DUE_OFF_US + 2 * self._drift_ppm * node.clock.us() // 1_000_000
            if plan.waits and node.clock.true_us(plan.due_at_ms) > most_us:
                raise BrokenPromise(f"P4: round {number + 1} was due at {due_us} us, and is put off", task)

    def _why_not(self, line: _Line, account: Account, at_us: int) -> str:
        number, last = account.number, line.account
        if last is None:
            return ""
        if number <= line.number:
            return f"round {number} begins after {line.number}"
        if number not in (line.number + 1, line.met + 1):
            return f"round {number} follows {line.number}"
        ran = [it for it in last.ran if it.run.number][-1]  # one that a person has revived is no round any more
        if not ran.ended_us:
            return f"round {number} begins while {line.number} runs"
        spec = self._spec(account.task)
        period_us = spec.frequency_ms * 1_000_000_000 // (1_000_000 + self._drift_ppm) - _ROUNDED_US
        if not spec.fixed_rate and at_us - ran.ended_us < period_us:
            return f"round {number} begins {(at_us - ran.ended_us) // 1000} ms after the end of {line.number}"
        return ""

    def _why_not_by_calendar(self, line: _Line, account: Account, node: Node, at_us: int) -> str:
        self._seen["instant"] += 1
        instant, last, spec = account.number, line.account, self._spec(account.task)
        wall_ms = node.time_of_day_ms()
        if instant > wall_ms + 2 * SKEW_MAX_MS:
            raise BrokenPromise(f"P4: the round of {instant} begins {instant - wall_ms} ms before", account.task)
        if last is None:
            return ""
        if instant <= line.number:
            return f"the round of {instant} begins after that of {line.number}"
        ended_us = last.ran[-1].ended_us
        if not ended_us:
            return f"the round of {instant} begins while that of {line.number} runs"
        # What was due in time, and after the end of the last one had been told to whoever plans the next.
        from_ms = wall_ms - (at_us - ended_us) // 1000 + _TOLD_MS
        left_out = following(spec.cron, line.number)
        while left_out < min(instant, from_ms):
            left_out = following(spec.cron, left_out)
        due_us = at_us - (wall_ms - left_out - spec.jitter_ms) * 1000
        if left_out == instant or spec.max_late_ms or not self._had_time(due_us):
            return ""
        self._seen["instant left out"] += 1
        # Only the latest one that was missed runs: so this was one if nobody could begin any since then.
        died_ms = wall_ms - (at_us - self._troubles.last_us()) // 1000
        only_deaths = self._troubles.only_mended_deaths(node, line.begun_us - _SHORTLY_US)
        is_touched = line.touched_us >= line.begun_us - _SLACK_US
        if only_deaths and not is_touched and left_out > died_ms + _NOTICED_MS:
            raise BrokenPromise(f"P4: there is no round for {left_out}, and only others have died", account.task)
        return f"there is no round for {left_out}, after that of {line.number}"

    def _had_time(self, due_us: int) -> bool:
        """Whether somebody could begin what was due then: not if all were down, or one of those here stood still."""
        processes = self._troubles.processes
        return all(one.loop.answers(due_us, due_us) for one in processes if not one.is_over) and any(
            one.began_us + _SLACK_US <= due_us and (not one.is_over or due_us + _HANDED_US < one.ended_us)
            for one in processes
        )

    def _spec(self, task: str) -> TaskSpec:
        return self._kinds[task].spec

    # --- at the end -----------------------------------------------------------------------------------------------

    def patience_us(self) -> int:
        """How long after all else is done each schedule must have had a round."""
        spans_us = [
            1000 * (_longest_ms(kind.spec) + (kind.retries + 1) * (kind.run_ms[1] + kind.backoff_ms[1]))
            for kind in self._kinds.values()
        ]
        return max(spans_us, default=0) + _SLACK_US

    def check_all_go_on(self, living: list[Node], since_us: int) -> None:
        """Each schedule had a round since then, wherever it is kept.

        Raises:
            BrokenPromise: one is lost, is kept twice, or has come to a stop by itself.
        """
        owners = [node for node in living if any(True for log in node.engine.shards if log.shard.plans)]
        if len(owners) > 1:
            raise BrokenPromise(f"P6: {', '.join(node.place for node in owners)} all keep schedules")
        plans = {task: plan for node in owners for log in node.engine.shards for task, plan in log.shard.plans.items()}
        for task, line in self._lines.items():
            able = [node for node in living if task in node.notes.specs]
            if not able:
                continue
            if task not in plans:
                raise BrokenPromise("P4: a schedule is lost", task)
            works = any(node.notes.capacity for node in able) and self._spec(task).scope == "any"
            if works and not plans[task].stopped and line.ran_us < since_us:
                raise BrokenPromise("P4: nothing is wrong, and its rounds have ceased", task)


def _longest_ms(spec: TaskSpec) -> int:
    """From one round to the next, at most, if it takes no time."""
    return 2 * period_ms(spec) + spec.jitter_ms if spec.cron else spec.frequency_ms
