"""Who waits for the end of a job, and what is counted of each task.

Callers wait per job and are answered when it ends, as soon as its copies know. Only jobs of this node's own shards
are waited for here: when another home takes one over, its waiters are taken along (`take_waiters`).

State: job -> those who wait for its end; counters by task. Bounds: `waiters_max_count`; one set of counters per task.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import compress

from ...errors import Bug
from ..limits import Limits
from ..membership.roster import Roster
from ..replication.log import ShardLog, Shards
from ..schema.effects import Asker, Outbox, Peer
from ..schema.requests import Did, Ended, PartEnded, Refusal, Refused
from ..schema.values import JobId, Life, Member, Outcome, State, Status

COUNTERS = ("enqueued", "started", "succeeded", "retried", "dead", "cancelled")


class Waiters:
    """Tells callers how their jobs ended, and counts."""

    def __init__(self, roster: Roster, shards: Shards, limits: Limits, outbox: Outbox) -> None:
        self._roster = roster
        self._shards = shards
        self._limits = limits
        self._outbox = outbox
        self._waiters: dict[JobId, list[tuple[Asker, bool]]] = {}  # job -> (who, wants to know if cancelled)
        self._waits_for: dict[Asker, JobId] = {}
        self.by_task = defaultdict[str, dict[str, int]](lambda: dict.fromkeys(COUNTERS, 0))  # task -> name -> count

    def on_await(self, asker: Asker, job: JobId, *, planned: bool) -> None:
        """Answer with `Ended`, now or when the job ends. `planned`: it is the next round of a schedule."""
        for log in self._shards:
            shard = log.shard
            outcome = shard.memory.outcome(job)
            if outcome is None:
                outcome = shard.dead[job].outcome if shard.state(job) is State.DEAD else shard.step_outcome(job)
            if outcome is not None:
                self._outbox.answer(asker, self._ended(job, outcome, shard.memory.parts(job)))
                return
        if not planned and self._shards.holding(job) is None:
            self._outbox.answer(asker, Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))
            return
        self.wait(asker, job, cancel=False)

    def wait(self, asker: Asker, job: JobId, *, cancel: bool) -> None:
        """Have `asker` told when the job ends; `cancel`: only whether it ended as cancelled.

        A client that repeats its request, with the same ref, waits once.
        """
        if asker in self._waits_for:
            self.give_up(asker)
        if len(self._waits_for) >= self._limits.waiters_max_count:
            self._outbox.answer(asker, Refused(Refusal.QUEUE_FULL, "too many callers wait for results"))
            return
        self._waiters.setdefault(job, []).append((asker, cancel))
        self._waits_for[asker] = job

    def give_up(self, asker: Asker) -> None:
        """`asker` does not wait any more."""
        job = self._waits_for.pop(asker, None)
        if job is not None:
            left = [waiter for waiter in self._waiters.pop(job) if waiter[0] != asker]
            if left:
                self._waiters[job] = left

    def waited_for(self, jobs: Sequence[JobId], outcomes: Sequence[Outcome]) -> list[tuple[JobId, Outcome]]:
        """Those of these of which anybody wants to know how they end: few, of many that end together."""
        if not self._waiters:
            return []
        return [*compress(zip(jobs, outcomes, strict=True), map(self._waiters.__contains__, jobs))]

    def waits_for(self, job: JobId) -> bool:
        """Whether anybody wants to know how that job ends."""
        return job in self._waiters

    def take_waiters(self, log: ShardLog) -> list[tuple[Asker, JobId, bool]]:
        """Another home answers for these jobs now: who waits for which, and whether for a cancel."""
        taken: list[tuple[Asker, JobId, bool]] = []
        for job in [job for job in self._waiters if job in log.shard or log.shard.memory.outcome(job)]:
            taken += [(asker, job, cancel) for asker, cancel in self._waiters[job]]
        for asker, _, _ in taken:
            self.give_up(asker)
        return taken

    def forget_member(self, life: Life) -> None:
        """It waits for nothing any more."""
        for asker in [it for it in self._waits_for if isinstance(it, Peer) and it.life == life]:
            self.give_up(asker)

    def on_skipped(self, job: JobId) -> None:
        """The next round of a schedule will not be."""
        self.on_ended(job, Outcome(Status.CANCELLED), None)

    def on_given(self, job: JobId) -> None:
        """It will not run here, and how it ended elsewhere, if it did, is not known."""
        for asker, cancel in self._waiters.pop(job, ()):
            del self._waits_for[asker]
            self._outbox.answer(asker, Did(True) if cancel else Refused(Refusal.UNKNOWN_JOB, f"{job:032x}"))

    def on_ended(self, job: JobId, outcome: Outcome, parts: dict[Life, Outcome] | None) -> None:
        """Copies know of it: tell those who wait."""
        for asker, cancel in self._waiters.pop(job, ()):
            del self._waits_for[asker]
            if cancel:
                self._outbox.answer(asker, Did(outcome.status is Status.CANCELLED))
            else:
                self._outbox.answer(asker, self._ended(job, outcome, parts))

    def on_cannot_cancel(self, job: JobId) -> None:
        """The job runs on: whoever wanted it cancelled, or the job it is a part of, hears so now, not at its end."""
        for log in self._shards:
            record = log.shard.records.get(job)
            if record is not None and record.parent:
                self._refuse_cancel(record.parent)
        self._refuse_cancel(job)

    def _refuse_cancel(self, job: JobId) -> None:
        for asker, cancel in self._waiters.get(job, [])[:]:
            if cancel:
                self.give_up(asker)
                self._outbox.answer(asker, Did(False))

    def _ended(self, job: JobId, outcome: Outcome, parts: dict[Life, Outcome] | None) -> Ended:
        if parts is None:
            return Ended(job, outcome)
        return Ended(job, outcome, [PartEnded(self._member(life), part) for life, part in parts.items()])

    def _member(self, life: Life) -> Member:
        """Whoever that was; of one that is forgotten, its id is left."""
        found = self._roster.member(life)
        return Member(life, life.node.hex()[:8], "", 0, "") if found is None else found

    # --- counts ---------------------------------------------------------------------------------------------------

    def count_ended(self, task: str, status: Status, count: int) -> None:
        """So many jobs of that task have ended so."""
        counters = self.by_task[task]
        if status is Status.SUCCEEDED:
            counters["succeeded"] += count
        elif status is Status.CANCELLED:
            counters["cancelled"] += count
        elif status is not Status.SKIPPED:
            counters["dead"] += count

    def check(self) -> None:
        """Raises:
        Bug: those who wait are not kept alike in both directions, or too many.
        """
        waits_for = {asker: job for job, waiters in self._waiters.items() for asker, _ in waiters}
        if waits_for != self._waits_for or len(waits_for) > self._limits.waiters_max_count:
            raise Bug(f"{len(waits_for)} wait for jobs, {len(self._waits_for)} are known to")
