"""One line of the text each, changed: those on which the promises between nodes rest.

Receipts, copies, loans, takeovers, schedules, parts of "all", honest answers. A line that the code does not have any
more is an error that says so: `unit/test_mutations.py` sees to it that every one still applies.

This module reads nothing of zhero: a module has to be broken before anything has read it.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True, slots=True)
class Line:
    """One line, changed.

    Attributes:
        promise: which one it breaks.
        file: the module, below `zhero.core`.
        old: occurs exactly once in it.
        new: what stands there instead.
        scene: in which worlds it is tried, by its name in `scenes`.
    """

    promise: str
    file: str
    old: str
    new: str
    scene: str = "hard"


LINES: dict[str, Line] = {
    # --- P1: what is accepted is never lost ---
    "a receipt counts for more than it says": Line(
        "P1", "replication.home", "follower.receipt = message.number", "follower.receipt = log.last", "far"
    ),
    "a snapshot is not taken in": Line(
        "P1", "replication.backup", "replica.shard.take_in(message.chunk)", "pass", "deaths"
    ),
    "entries do not reach a copy": Line(
        "P1", "replication.backup", "            replica.shard.apply(entry)", "            pass", "deaths"
    ),
    "a backup that is dead counts as one": Line(
        "P1", "replication.home", "gone = [life for life in followers if life not in self._roster]", "gone = []"
    ),
    "a takeover takes nothing over": Line(
        "P1",
        "failover.takeover",
        "it.count += merge(it.target, chunk.shifted(it.behind_ms), it.shard_id, now_ms, surely=surely)",
        "pass",
        "deaths",
    ),
    "nobody looks after a dead home": Line(
        "P1", "failover.takeover", "            if best == self._roster.mine.life:", "            if False:", "deaths"
    ),
    "what a leaver hands over is dropped": Line(
        "P1", "failover.transfer", "            merge(target, chunk, shard_id, now_ms)", "            pass", "calm"
    ),
    "what a dead member ran is not run again": Line(
        "P1", "failover.reconcile", "        log.append(Orphaned(again, killed))", "        pass", "deaths"
    ),
    "an enqueue is accepted before its copies exist": Line(
        "P1",
        "replication.log",
        "return not self.waits.get(copies) and self.committed(copies) >= self.shard.last",
        "return True",
        "far",
    ),
    "a job begins before its copies exist": Line(
        "P1",
        "replication.log",
        "self.shard.release(self.committed)",
        "self.shard.release(lambda copies: self.shard.last)",
        "far",
    ),
    "nobody takes over from a home that is gone": Line(
        "P1",
        "failover.takeover",
        "            for shard_id in self._replicas.of(life):\n                self.begin(shard_id, now_ms)",
        "            pass",
        "deaths",
    ),
    "a backup that is promoted takes in nothing": Line(
        "P1",
        "failover.transfer",
        "chain(export_all(self.copy), (export_plans(self.copy),))",
        "(export_plans(self.copy),)",
        "calm",
    ),
    # --- P2: with no fault everything starts once ---
    "a run is told to nobody who asks what is held": Line(
        "P2", "dispatch.loans", "told = self.held_of(shard_id)", "told = []", "deaths"
    ),
    "the own loans of a dead home are forgotten": Line(
        "P2",
        "failover.census",
        "census.loans[self._roster.mine.life] = self._loans.held_of(shard_id)",
        "census.loans[self._roster.mine.life] = []",
        "deaths",
    ),
    "how a run ended is forgotten before it is settled": Line(
        "P2", "dispatch.loans", "                self._unsettled[report.job] = loan", "                pass", "far"
    ),
    "what may run at most once is run again": Line(
        "P2",
        "failover.reconcile",
        "        if record.header.once or record.target == life or is_overtaken",
        "        if record.target == life or is_overtaken",
        "deaths",
    ),
    "what goes back unstarted costs an attempt": Line(
        "P2", "jobs.shard", "            record.attempt -= 1\n", "", "calm"
    ),
    "who may have been given up begins jobs": Line(
        "P2",
        "engine",
        "self._dispatcher.doubtful = self._membership.is_doubtful",
        "self._dispatcher.doubtful = False",
    ),
    "an owner whose loop was late goes on at once": Line(
        "P2", "failover.placement", "        self.rejoin.doubt(now_ms)", "        pass", "late"
    ),
    "runs of a member that goes on under its next life are begun again": Line(
        "P2",
        "failover.placement",
        "                follow(log, life, now)",
        "                orphan(log, life, now_ms, ended=self._roster.how_ended(life))",
    ),
    # --- P3: nothing early ---
    "clocks of two homes are taken for one": Line(
        "P3", "failover.takeover", "chunk.shifted(it.behind_ms)", "chunk.shifted(-20_000)"
    ),
    "what a promoted backup takes in is due too early": Line(
        "P3", "failover.transfer", "(it.shifted(self.behind_ms) for", "(it.shifted(-20_000) for", "calm"
    ),
    # --- P4: one round per period ---
    "a round is numbered twice": Line(
        "P4",
        "dispatch.scheduler",
        "        number = plan.number + 1\n        due_at_ms = 0",
        "        number = plan.number + (plan.number % 4 > 0)\n        due_at_ms = 0",
    ),
    "of two schedules the lower round holds": Line(
        "P4", "failover.reconcile", "max(ours.number, plan.number)", "min(ours.number, plan.number)"
    ),
    "schedules are not taken over": Line(
        "P4", "failover.takeover", "chain(export_all(shard), (export_plans(shard),))", "export_all(shard)", "deaths"
    ),
    "an instant is left out after each round": Line(
        "P4",
        "dispatch.timetable",
        "self.plan_after(spec, latest or done, now_ms)",
        "self.plan_after(spec, self._calendar.after(spec, latest or done) or done, now_ms)",
        "calendar",
    ),
    "rounds by the calendar do not wait for the last one": Line(
        "P4",
        "dispatch.timetable",
        'following = calendar.after(spec, latest) if spec.scope == "all" else None',
        "following = calendar.after(spec, latest)",
        "calendar",
    ),
    "the time of day is that of the engine": Line(
        "P4", "dispatch.timetable", "self._calendar.ahead_ms = ahead_ms", "pass", "calendar"
    ),
    # --- P5: "all" runs on each member ---
    "a target is forgotten": Line(
        "P5",
        "dispatch.fanout",
        "(runs if able else skipped).append(life)",
        "(runs if able and not runs else skipped).append(life)",
        "calm",
    ),
    'an "all" job does not end with its last part': Line(
        "P5", "dispatch.fanout", "if parts is not None and not parts.open:", "if False:", "calm"
    ),
    # --- P6: it mends by itself ---
    "two owners meet, and neither yields": Line(
        "P6", "failover.owner", "transfer.give(log, known.home, lambda into, at_ms: None, now_ms)", "pass"
    ),
    "the heir of the delayed queue tells nobody": Line(
        "P6",
        "failover.owner",
        "            self.tell_all()\n        self._to_open = False",
        "            pass\n        self._to_open = False",
    ),
    "who comes back does not ask whose its jobs are": Line(
        "P6",
        "failover.rejoin",
        "self._censuses.begin(shard_id, self._decide, self._takeover.hear_late, now_ms, number)",
        "pass",
    ),
    "a slice that nobody took stays frozen": Line(
        "P6",
        "failover.transfer",
        "gift = self._gifts.pop(shard_id)\n        gift.log.frozen = False\n",
        "gift = self._gifts.pop(shard_id)\n",
    ),
    "the fence of terms is turned round": Line(
        "P6",
        "failover.owner",
        "return self._rank(one) < self._rank(other)",
        "return self._rank(one) > self._rank(other)",
    ),
    "credit is lost": Line(
        "P6",
        "dispatch.loans",
        "                self._outbox.post(home, WindowUpdate(None))",
        "                pass",
        "calm",
    ),
    "nobody asks after a loan that got lost": Line(
        "P6", "dispatch.dispatcher", "if before.get((log.id, record.job)) == record.attempt:", "if False:"
    ),
    "who takes over does not ask who of the others is gone": Line(
        "P6",
        "failover.takeover",
        "        self.orphans(target, now_ms)\n        if took.into == shard_id:",
        "        if took.into == shard_id:",
    ),
    "an heir tells nobody where the loans belong": Line(
        "P6",
        "failover.transfer",
        "            self._outbox.post(row.life, ShardMoved(shard_id, into))",
        "            pass",
        "calm",
    ),
    "an heir does not say that it has all": Line(
        "P6",
        "failover.transfer",
        "            self._outbox.post(sender, OfferTaken(shard_id, into))",
        "            pass",
        "calm",
    ),
    # --- P7: answers are honest ---
    "who waits too long for copies hears nothing": Line(
        "P7", "api.calls", 'self.answer(asker, Refused(Refusal.NOT_ACCEPTED, f"{answer.jobs[0]:032x}"))', "pass"
    ),
    "who died before it answered is not named": Line(
        "P7", "api.gather", "question.silent.append(question.open.pop(life))", "question.open.pop(life)", "deaths"
    ),
    "what nobody knows counts as cancelled": Line(
        "P7", "api.routing", "self._answer(errand.asker, Did(False))", "self._answer(errand.asker, Did(True))"
    ),
    "who waited where a job was at home is forgotten": Line(
        "P7", "api.calls", "self._ask_home(asker, Cancel(job) if cancel else AwaitResult(job), now_ms)", "pass"
    ),
    # --- limits ---
    "a claim takes no place": Line(
        "P3", "jobs.limited", "if full is None and not place.is_free(job, self._now_ms):", "if False:", "limited"
    ),
    "who waits for the next try lets others pass": Line(
        "P3", "jobs.limited", "if comes_back and place.limit.in_order:", "if False:", "limited"
    ),
    "a place that a job has left stays taken": Line(
        "P1", "jobs.limited", "            self._fill(place)", "            pass", "limited"
    ),
    "starts are not paced": Line(
        "P3", "jobs.places", "self.ahead_us = self._since_us(now_ms) + self.share_us", "pass", "limited"
    ),
    "a new owner does not know when a slow limit lets the next one begin": Line(
        "P3", "jobs.limited", "place.ahead_us = 1_000 * self._paces.get(key, 0)", "pass", "limited"
    ),
    # --- flows ---
    "a step does not wait for all that it needs": Line(
        "P3", "dispatch.graph", "if waiting and not needs:", "if waiting and number:", "flowing"
    ),
    "a flow hears nothing of a success": Line(
        "P1",
        "jobs.shard",
        "        self.steps.note(record)\n        told = Record(",
        "        told = Record(",
        "flowing",
    ),
    "a flow that has failed does not end": Line(
        "P1", "dispatch.flows", "                self._fail(log, flow, it, now_ms)", "                pass", "flowing"
    ),
}


class NoLonger(LookupError):
    """A mutation no longer applies."""


def changed(it: Line) -> tuple[Path, str]:
    """The file that is broken, and its text then.

    Raises:
        NoLonger: it does not have that line, or more than once.
    """
    file = ROOT / "zhero" / "core" / f"{it.file.replace('.', '/')}.py"
    text = file.read_text(encoding="utf-8") if file.exists() else ""
    count = text.count(it.old)
    if count != 1:
        raise NoLonger(
            f"mutation no longer applies: {it.old.strip()!r} stands {count} times in zhero/core/{it.file}.py"
        )
    return file, text.replace(it.old, it.new)


class _Broken(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Finds one module, whose text is another than that of its file."""

    def __init__(self, name: str, file: Path, text: str) -> None:
        self._name, self._file, self._text = name, file, text

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname != self._name:
            return None
        return importlib.util.spec_from_file_location(fullname, self._file, loader=self)  # type: ignore[arg-type]

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self._text, str(self._file), "exec"), module.__dict__)


def break_it(it: Line) -> None:
    """From now on that module is read broken. It must not have been read yet."""
    file, text = changed(it)
    name = f"zhero.core.{it.file}"
    assert name not in sys.modules, f"{name} has been read already"
    sys.meta_path.insert(0, _Broken(name, file, text))
