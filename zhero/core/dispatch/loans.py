"""What this node runs: its own jobs and those that other homes have lent it.

A loan is this life's until its run has ended; no timer takes it away. How a run ended is told to its home and kept here
until that says, with its backups, that it knows. When a shard gets another home, its loans go with it. When this node
goes on under its next life, as some had given it up, so does what it runs for homes that had not: each is told of its
runs, and says which of them are nobody's any more (`NotYours`).

Room is shared out among homes so that no one's flood shuts out another's single job. As long as nobody had to be turned
away each home may lend as much as there are slots. A home that has ready jobs and finds no room (a grant given back, or
`WorkAvailable`) stands in line: from then on each slot that becomes free is offered to one home, in turn, this node's
own jobs among them; while jobs are short, each is offered its share of all the room there is. A home that has nothing
says `NoWork`. When the line is empty, windows are open again. So an idle cluster says nothing.

What was given back may go unheard, where a home is about to hand its shard over; so it is remembered for a while, and
said again to the next home when that asks after the loan (`on_check`): no run of it has begun.

State: job -> its loan; job -> how it ended, until that is settled; who stands in line; first loans given back.
Bounds: as many loans as the executor wants to hold, and those that wait for an earlier run of their job;
`UNSETTLED_MAX_COUNT` ends of runs whose home is gone; `REFUSED_MAX_COUNT`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from ...errors import Bug
from ..lazy_dataclass import dataclass
from ..membership.majority import Majority
from ..membership.roster import Roster
from ..replication.log import Shards
from ..schema.effects import Outbox
from ..schema.messages import (
    Began,
    CannotStop,
    CheckLoans,
    GiveBack,
    Grant,
    LoanHeld,
    LoansHeld,
    NotHeld,
    NotYours,
    Recall,
    Reported,
    Settled,
    ShardMoved,
)
from ..schema.values import Finished, JobId, Life, Progress, Run, ShardId
from .flow_control import FlowControl
from .shard_moves import ShardMoves
from .starts import Starts

UNSETTLED_MAX_COUNT = 100_000
OVER_MAX_COUNT = 10_000
REFUSED_MAX_COUNT = 10_000
HELD_PER_MESSAGE = 500


@dataclass(slots=True)
class Loan:
    """A job that is held here.

    `shard`: None: whoever lent it has given this life up; its end matters to nobody. `begun_as`: the attempt as which
    it was begun, where a home has lent the run that goes on here once more; 0: as `run` says. `apart`: its home is
    given up here, and nobody has taken it over yet. `unstoppable`: the executor cannot interrupt the run.
    """

    shard_id: ShardId | None
    run: Run
    started: bool = False
    report: Finished | None = None
    begun_as: int = 0
    apart: bool = False
    unstoppable: bool = False


class Loans:
    """The jobs that this node's executor has.

    Args:
        shards: of which this node is the home.
        starts: hands what others lend to the executor, and stops runs.
    """

    def __init__(self, roster: Roster, majority: Majority, outbox: Outbox, shards: Shards, starts: Starts) -> None:
        self.starts = starts
        self.moves = ShardMoves()
        self.flow_control = FlowControl(roster, outbox)
        self._roster = roster
        self._majority = majority
        self._deciding = shards.deciding
        self._outbox = outbox
        self._agenda = outbox.agenda
        self._held: dict[JobId, Loan] = {}
        self._unsettled: dict[JobId, Loan] = {}
        self._waits: dict[JobId, Loan] = {}  # to be begun when an earlier run of the same job has ended
        self._refused: dict[JobId, None] = {}  # given back when it was lent for the first time, the latest last
        self.rounds: dict[str, int] = {}  # task -> highest number of a round that was ever held here
        self._late: set[ShardId] = set()  # of this node by now: runs of theirs may have ended before
        self._reports: dict[ShardId, list[Finished]] = {}
        self._begun: dict[ShardId, list[JobId]] = {}
        self._progress: dict[ShardId, dict[JobId, Progress]] = {}
        self._over: dict[ShardId, Life] = {}  # old homes are not heard: who takes it over; bound: OVER_MAX_COUNT
        self.closed = False  # nothing new is taken: the node leaves
        # Shortcuts for callers that do not use `moves` and `flow_control` directly.
        self.moved = self.moves.moved
        self.moving = self.moves.moving
        self.latest = self.moves.latest
        self.parts_of = self.moves.parts_of
        self.on_no_work = self.flow_control.on_no_work
        self.on_work_available = self.flow_control.on_work_available

    # --- room -----------------------------------------------------------------------------------------------------

    @property
    def held_count(self) -> int:
        return len(self._held) + len(self._waits)

    @property
    def own_room(self) -> int:
        """How many jobs of this node's own may begin now."""
        if self.closed or not self._majority.holds:
            return 0
        offers = self.flow_control.offered
        offered = sum(offers.values()) if offers else 0
        return self._roster.mine.capacity - len(self._held) - len(self._waits) - offered

    @property
    def has_line(self) -> bool:
        """Whether any home found no room."""
        return bool(self.flow_control.waiting)

    def settle(self, own_waits: bool) -> None:
        """Offer free slots to those in line. `own_waits`: jobs of this node's own stand in it too."""
        self._say()  # first: what it says of windows holds until the offer
        if self._waits:
            for job in [job for job in self._waits if job not in self._held]:
                self._begin_next(job)
        flow_control = self.flow_control
        if flow_control.waiting or flow_control.throttled:
            flow_control.offer_slots(self.own_room, own_waits)
        self._agenda.loans = bool(flow_control.waiting or flow_control.throttled or self._waits)

    def _say(self) -> None:
        if self._begun or self._progress:
            self._say_begun()
        reports, self._reports = self._reports, {}
        for shard_id, ended in reports.items():
            size = 100 + 30 * len(ended) + sum([len(it.outcome.result) for it in ended])
            window = self.flow_control.next_window(shard_id.home, is_closed=self.closed)
            self._outbox.post(shard_id.home, Reported(shard_id, ended, window), size)

    def _say_begun(self) -> None:
        for shard_id, jobs in self._begun.items():
            self._outbox.post(shard_id.home, Began(shard_id, jobs))
        for shard_id, further in self._progress.items():
            size = 100 + sum([60 + 4 * len(it.text) for it in further.values()])
            self._outbox.post(shard_id.home, Began(shard_id, list(further), list(further.values())), size)
        self._begun, self._progress = {}, {}

    # --- taking ---------------------------------------------------------------------------------------------------

    def take(self, shard_id: ShardId, runs: list[Run]) -> None:
        """Own jobs: begin them."""
        held = self._held
        self.flow_control.add_count(shard_id.home, len(runs))
        begun: list[Run] = []
        if self._refused:
            self.take_refused([run.job for run in runs])
        for run in runs:
            if run.job in held or run.number:
                self._hold(Loan(shard_id, run), begun)
            else:
                held[run.job] = Loan(shard_id, run)
                begun.append(run)
        self._outbox.start(begun)

    def _hold(self, loan: Loan, begun: list[Run]) -> None:
        """It is this node's, and counted: to be begun, at once if no earlier run of its job is still under way."""
        run = loan.run
        if run.number:
            task = run.header.task
            self.rounds[task] = max(run.number, self.rounds.get(task, 0))
        if run.job in self._held:
            self._waits[run.job] = loan
            self._agenda.loans = True
        else:
            self._held[run.job] = loan
            begun.append(run)

    def on_grant(self, sender: Life, message: Grant) -> None:
        """Another home lends. What there is no room for goes back."""
        shard_id = message.shard_id
        if shard_id.home != sender:
            return
        flow_control = self.flow_control
        flow_control.offered.pop(sender, None)
        back: list[JobId] = []
        begun: list[Run] = []
        specs, held, waits, unsettled = self._roster.mine.specs, self._held, self._waits, self._unsettled
        is_over = shard_id in self.moves.moved or shard_id in self._over
        free = room = self.own_room
        runs = message.runs
        if self._refused:
            self.take_refused([run.job for run in runs])
        for run in runs:
            job = run.job
            if is_over or job in waits or run.header.task not in specs:
                back.append(job)
            elif job in held and self._goes_on(shard_id, run):
                continue
            elif room > 0:
                room -= 1
                if job in unsettled:
                    del unsettled[job]
                if job in held or run.number:
                    self._hold(Loan(shard_id, run), begun)
                else:
                    held[job] = Loan(shard_id, run)
                    begun.append(run)
            else:
                back.append(job)
        flow_control.add_count(sender, free - room)
        self.starts.begin(begun, shard_id, message.after)
        if back:
            self._note_refused(runs, back)
            self._agenda.loans = True
        if back and shard_id not in self.moves.moved:
            self._outbox.post(sender, GiveBack(shard_id, back, flow_control.throttle(sender)))
        stands_in_line = back or (message.more and (flow_control.waiting or sender in flow_control.throttled))
        if stands_in_line and not self.closed:
            flow_control.waiting[sender] = None

    def _note_refused(self, runs: Sequence[Run], back: Collection[JobId]) -> None:
        """Of a later attempt another home may have an older record, and that one did begin."""
        back = set(back)
        self._refused.update((run.job, None) for run in runs if run.attempt == 1 and run.job in back)
        while len(self._refused) > REFUSED_MAX_COUNT:
            del self._refused[next(iter(self._refused))]

    def take_refused(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Those of them that this node has surely not begun, whoever has lent them."""
        refused = [job for job in jobs if job in self._refused]
        for job in refused:
            del self._refused[job]
        return refused

    def _goes_on(self, shard_id: ShardId, run: Run) -> bool:
        """Whether what is lent runs here already, lent by a home that is over, or by this one: that run counts then."""
        loan = self._held.get(run.job)
        before = None if loan is None else loan.shard_id
        if loan is None or before is None:
            return False
        if before != shard_id and before.home.node != self._roster.mine.life.node and before.home in self._roster:
            return False
        self._uncount(loan)
        self.flow_control.add_count(shard_id.home, 1)
        loan.begun_as = loan.begun_as or loan.run.attempt
        loan.shard_id, loan.run = shard_id, run
        if loan.started:
            self._begun.setdefault(shard_id, []).append(run.job)
            self._agenda.loans = True
        return True

    # --- ends -----------------------------------------------------------------------------------------------------

    def on_started(self, jobs: Sequence[JobId]) -> list[JobId]:
        """The executor has begun these. Returns: those of this node's own shards."""
        own: list[JobId] = []
        for job in jobs:
            loan = self._held.get(job)
            if loan is None or loan.shard_id is None:
                continue
            loan.started = True
            if loan.shard_id.home.node == self._roster.mine.life.node:
                own.append(job)
            else:
                self._begun.setdefault(loan.shard_id, []).append(job)
                self._agenda.loans = True
        return own

    def on_progress(self, told: Mapping[JobId, Progress]) -> dict[JobId, Progress]:
        """The executor says how far these are. Returns: those of this node's own shards."""
        own: dict[JobId, Progress] = {}
        for job, progress in told.items():
            loan = self._held.get(job)
            if loan is None or loan.shard_id is None:
                continue
            if loan.shard_id.home.node == self._roster.mine.life.node:
                own[job] = progress
            else:
                self._progress.setdefault(loan.shard_id, {})[job] = progress
                self._agenda.loans = True
        return own

    def on_finished(self, reports: Sequence[Finished]) -> tuple[dict[ShardId, list[Finished]], list[Finished]]:
        """The executor has ended these.

        Returns:
            Those of this node's own shards, by shard; those that nobody waits for.
        """
        own: dict[ShardId, list[Finished]] = {}
        unknown: list[Finished] = []
        held = self._held
        before: ShardId | None = None
        decides = True
        told: list[Finished] = []  # the reports of that one
        ended: list[tuple[ShardId, list[Finished], bool]] = []
        for report in reports:
            loan = held.get(report.job)
            if loan is None or (loan.begun_as or loan.run.attempt) != report.attempt:
                unknown.append(report)
                continue
            if loan.begun_as:
                report = replace(report, attempt=loan.run.attempt)
            del held[report.job]
            if self._waits and report.job in self._waits:
                self._begin_next(report.job)
            if loan.shard_id is None:
                unknown.append(report)
                continue
            if loan.shard_id is not before:
                before, told = loan.shard_id, []
                decides = self._deciding(before) is not None
                ended.append((before, told, decides))
            told.append(report)
            if not decides:
                loan.report = report
                self._unsettled[report.job] = loan
        for shard_id, its, decides in ended:
            self.flow_control.add_count(shard_id.home, -len(its))
            if decides:
                own.setdefault(shard_id, []).extend(its)
            elif shard_id.home.node != self._roster.mine.life.node:  # else it is not known yet whose that is
                self._reports.setdefault(shard_id, []).extend(its)
                self._agenda.loans = True
        if len(self._unsettled) > UNSETTLED_MAX_COUNT:
            gone = [job for job, it in self._unsettled.items() if it.shard_id and it.shard_id.home not in self._roster]
            for job in gone:
                del self._unsettled[job]
        return own, unknown

    def _begin_next(self, job: JobId) -> None:
        """The earlier run of that job is over; the next one begins as soon as anything may."""
        if self._majority.holds:
            loan = self._held[job] = self._waits.pop(job)
            self._outbox.start([loan.run])

    def _uncount(self, loan: Loan) -> None:
        if loan.shard_id is not None:
            self.flow_control.add_count(loan.shard_id.home, -1)

    def on_settled(self, sender: Life, message: Settled) -> None:
        unsettled = self._unsettled
        shard_id: ShardId | None = message.shard_id
        for job in message.jobs:
            loan = unsettled.get(job)
            if loan is not None and (loan.shard_id is shard_id or loan.shard_id == message.shard_id):
                shard_id = loan.shard_id  # most have come with the same grant
                del unsettled[job]

    def on_recall(self, sender: Life, message: Recall) -> None:
        """Stop them; those that are over are told of anyway."""
        for job in message.jobs:
            waits = self._waits.get(job)
            if waits is not None and waits.shard_id == message.shard_id:
                del self._waits[job]
                self._uncount(waits)
                self._note_refused([waits.run], [job])
                window = self.flow_control.next_window(sender, is_closed=self.closed)
                self._outbox.post(sender, GiveBack(message.shard_id, [job], window))
                continue
            loan = self._held.get(job)
            if loan is not None and loan.shard_id == message.shard_id:
                self.starts.stop(job)

    def on_not_yours(self, sender: Life, message: NotYours) -> None:
        """A home does not wait for these: it has given this node up, or listens to another that runs them as well."""
        for job in message.jobs:
            loan = self._held.get(job)
            if loan is not None and loan.shard_id == message.shard_id:
                self._break_off(loan)

    def _break_off(self, loan: Loan) -> None:
        """Its end matters to nobody."""
        self._uncount(loan)
        loan.shard_id = None
        self.starts.stop(loan.run.job)

    def cannot_stop(self, job: JobId) -> bool:
        """The executor can't stop that one. Returns: whether it is this node's own."""
        loan = self._held.get(job)
        if loan is not None:
            loan.unstoppable = True
        if loan is None or loan.shard_id is None:
            return False
        if loan.shard_id.home.node == self._roster.mine.life.node:
            return True
        self._outbox.post(loan.shard_id.home, CannotStop(loan.shard_id, job))
        return False

    def on_check(self, sender: Life, message: CheckLoans) -> None:
        """A home has not heard of these for long."""
        gone: list[JobId] = []
        for job in message.jobs:
            unsettled = self._unsettled.get(job)
            if unsettled is not None and unsettled.shard_id == message.shard_id and unsettled.report is not None:
                self._reports.setdefault(message.shard_id, []).append(unsettled.report)  # it was not heard
            elif not self.holds(job, message.shard_id):
                gone.append(job)
        back = self.take_refused(gone)
        if back:
            window = self.flow_control.next_window(sender, is_closed=self.closed)
            self._outbox.post(sender, GiveBack(message.shard_id, back, window))
            gone = [job for job in gone if job not in back]
        if gone:
            self._outbox.post(sender, NotHeld(message.shard_id, gone))

    def holds(self, job: JobId, shard_id: ShardId) -> bool:
        """Whether that job of that shard is held, or has ended and nobody knows yet."""
        return any(
            (loan := table.get(job)) is not None and loan.shard_id == shard_id
            for table in (self._held, self._waits, self._unsettled)
        )

    def thaw(self, shard_id: ShardId) -> None:
        """This node decides about that shard again."""
        self._late.add(shard_id)

    # --- other homes ----------------------------------------------------------------------------------------------

    def held_of(self, shard_id: ShardId) -> list[LoanHeld]:
        """What is held of a shard, and what has ended and is not settled."""
        told: list[LoanHeld] = []
        for table in (self._held, self._waits, self._unsettled):
            for loan in table.values():
                if loan.shard_id == shard_id:
                    told.append(LoanHeld(loan.run, loan.started, loan.report))
        return told

    def answer_loans(self, to: Life, ref: int, shard_id: ShardId, heir: ShardId | None, *, kept: bool) -> None:
        """Say it to whoever takes that shard over. `heir`, `kept`: what it is part of, as in `LoansHeld`."""
        told = self.held_of(shard_id)
        self._over[shard_id] = to
        if len(self._over) > OVER_MAX_COUNT:
            del self._over[next(iter(self._over))]
        for first in range(0, max(1, len(told)), HELD_PER_MESSAGE):
            part = told[first : first + HELD_PER_MESSAGE]
            size = 100 + sum(200 + len(it.run.params) + len(it.run.saved) + it.run.header.carried_bytes for it in part)
            self._outbox.post(to, LoansHeld(ref, part, heir, first + HELD_PER_MESSAGE < len(told), kept), size)

    def go_on(self, shard_id: ShardId, asker: Life) -> None:
        """Whoever asked what is held of that shard does not take it over: what its home says counts again."""
        asked_by = self._over.get(shard_id)
        if asked_by is not None and asked_by.node == asker.node:
            del self._over[shard_id]
        if asker == shard_id.home:  # it has not listened while it was not sure
            ended = [it.report for it in self._unsettled.values() if it.shard_id == shard_id and it.report is not None]
            if ended:
                self._reports[shard_id] = ended

    def on_shard_moved(self, message: ShardMoved) -> None:
        """A shard has another home: so have its loans, and what is not settled is told there."""
        before = message.shard_id
        into = self.moves.record(before, message.into, is_partial=message.more)
        for table in (self._held, self._waits):
            for loan in table.values():
                if loan.shard_id == before:
                    self._uncount(loan)
                    loan.shard_id = into
                    self.flow_control.add_count(into.home, 1)
                    loan.apart = False
        self._begun.pop(before, None)
        self._progress.pop(before, None)
        self._reports.pop(before, None)
        is_mine = into.home == self._roster.mine.life
        if is_mine:
            self._late.add(into)
        for loan in self._unsettled.values():
            if loan.shard_id == before:
                loan.shard_id = into
                if loan.report is not None and not is_mine:
                    self._reports.setdefault(into, []).append(loan.report)

    def take_late(self) -> dict[ShardId, list[Finished]]:
        """Runs that had ended when their shard became this node's. One that is given on at once takes them along."""
        shard_ids, self._late = {it for it in self._late if self._deciding(it) is not None}, set()
        late: dict[ShardId, list[Finished]] = {}
        for job, loan in list(self._unsettled.items()) if shard_ids else ():
            if loan.shard_id is not None and loan.shard_id in shard_ids and loan.report is not None:
                del self._unsettled[job]
                late.setdefault(loan.shard_id, []).append(loan.report)
        return late

    def forget_home(self, home: Life, now: Life | None) -> None:
        """It is not there any more: it needs no room, and takes nothing over. Its loans wait for whoever does.

        Args:
            now: the life under which it goes on; None: it is given up.
        """
        if now is None:
            for loan in self._held.values():
                loan.apart = loan.apart or (loan.shard_id is not None and loan.shard_id.home == home)
        self.flow_control.forget(home)
        for shard_id, asker in list(self._over.items()):
            if asker == home and shard_id.home in self._roster:
                del self._over[shard_id]

    def be_reborn(self, before: Life) -> None:
        """Some have given this life up, and what they had lent it; others have never lost sight of it.

        So what runs for a home that is here goes on until that says that it does not wait for it, and what has ended is
        told once more. What has not begun is not begun: it may have been lent to another.
        """
        self._reports.clear()
        self._begun.clear()
        self._progress.clear()
        self._over.clear()  # whoever asked goes on without this node, and does not tell it how that ended
        back: dict[ShardId, list[JobId]] = {}
        for table in (self._held, self._waits):
            for job, loan in list(table.items()):
                shard_id = loan.shard_id
                if shard_id is None or shard_id.home.node == before.node:
                    continue
                if loan.started and not loan.apart:
                    self._begun.setdefault(shard_id, []).append(job)
                    continue
                back.setdefault(shard_id, []).append(job)
                if table is self._waits:
                    del table[job]
                    self._uncount(loan)
                else:
                    self._break_off(loan)
        for shard_id, jobs in back.items():
            self._outbox.post(shard_id.home, NotHeld(shard_id, jobs), 60 + 20 * len(jobs))
        for loan in self._unsettled.values():
            if loan.shard_id is not None and loan.report is not None and loan.shard_id.home.node != before.node:
                self._reports.setdefault(loan.shard_id, []).append(loan.report)
        self._refused.clear()
        self.flow_control.reset_after_rejoin()

    def give_all_back(self) -> None:
        """The node leaves: nobody lends it anything more."""
        self.closed = True
        self.flow_control.cancel_offers()

    def interrupt_all(self) -> None:
        """Stop every run so that its job can continue on another node, and start no more."""
        self.give_all_back()
        unstarted = [*self._waits.values(), *[self._held.pop(job) for job in self.starts.drop_all()]]
        for loan in unstarted:  # the primary requeues these when this node has left
            self._uncount(loan)
        self._waits.clear()
        for job in self._held:
            self._outbox.stop(job, requeue=True)

    @property
    def has_stoppable_runs(self) -> bool:
        """Whether the executor still holds a run that it can interrupt."""
        return not all(loan.unstoppable for loan in self._held.values())

    @property
    def is_busy(self) -> bool:
        """Whether anything is held, or has ended and is not settled by a home that lives."""
        return bool(self._held or self._waits) or any(
            loan.shard_id is not None and loan.shard_id.home in self._roster for loan in self._unsettled.values()
        )

    def check(self) -> None:
        """Raises:
        Bug: loans are miscounted, or something is to be done and would not be.
        """
        flow_control = self.flow_control
        left = (self._begun, self._progress, self._reports, self._waits, self._late)
        left += (flow_control.waiting, flow_control.throttled)
        if any(left) and not (self._agenda.loans or self._agenda.cluster):
            raise Bug(f"loans are not on the agenda: {left}")
        counts: dict[Life, int] = {}
        for table in (self._held, self._waits):
            for loan in table.values():
                if loan.shard_id is not None:
                    counts[loan.shard_id.home] = counts.get(loan.shard_id.home, 0) + 1
        if counts != flow_control.counts:
            raise Bug(f"loans {counts}, counted {flow_control.counts}")
