"""The jobs that this node runs as a worker, for its own shards and for other primaries.

An *assignment* lasts until its run ends, and never times out. The worker then sends a report to the primary, and keeps
the report until the primary acknowledges that it is committed. When a shard moves to another primary, its assignments
and unacknowledged reports move with it.

The number of assignments is bounded by the capacity of the executor.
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
    ActiveAssignment,
    ActiveAssignments,
    AssignJobs,
    AssignmentsMissing,
    CannotStop,
    CheckAssignments,
    RecallJobs,
    ReportsAcked,
    ReturnJobs,
    RunsFinished,
    RunsObsolete,
    RunsStarted,
    ShardMoved,
)
from ..schema.values import Incarnation, JobId, Progress, Run, RunReport, ShardId
from .flow_control import FlowControl
from .shard_moves import ShardMoves
from .starts import Starts

UNSETTLED_MAX_COUNT = 100_000
"""Number of unacknowledged reports above which those for primaries that are no longer members are dropped."""
OVER_MAX_COUNT = 10_000
"""Maximum number of fenced shards that are remembered."""
REFUSED_MAX_COUNT = 10_000
"""Maximum number of rejected jobs that are remembered."""
HELD_PER_MESSAGE = 500


@dataclass(slots=True)
class Loan:
    """A job that is assigned to this node.

    Attributes:
        shard_id: The shard of the job, or None if the run was abandoned and no primary needs its report.
        report: The report of the finished run, kept until the primary acknowledges it.
        started_as_attempt: The attempt number that the executor knows, if the job was assigned again while it was
            running. Otherwise 0.
        is_orphaned: Whether this node has declared the primary dead and no other node has taken over yet.
        is_unstoppable: Whether the executor cannot interrupt the run.
    """

    shard_id: ShardId | None
    run: Run
    started: bool = False
    report: RunReport | None = None
    begun_as: int = 0
    apart: bool = False
    unstoppable: bool = False


class Loans:
    """The jobs that are assigned to this node, and the reports that their primaries have not acknowledged.

    Args:
        shards: The shards of which this node is the primary.
        start_gate: Passes the jobs of other primaries to the executor, and stops runs.

    Attributes:
        moves: The shards that are known to have moved to other primaries.
        flow_control: The windows of the primaries that assign jobs to this node.
    """

    def __init__(self, roster: Roster, majority: Majority, outbox: Outbox, shards: Shards, starts: Starts) -> None:
        self.starts = starts
        self.moves = ShardMoves()
        self.flow_control = FlowControl(roster, outbox)
        self._roster = roster
        self._majority = majority
        self._deciding = shards.deciding
        self._outbox = outbox
        self._agenda = outbox.pending_work
        self._held: dict[JobId, Loan] = {}
        self._unsettled: dict[JobId, Loan] = {}
        self._waits: dict[JobId, Loan] = {}  # assignments that wait for an earlier run of the same job to end
        self._refused: dict[JobId, None] = {}  # jobs returned unstarted on their first attempt, oldest first
        self.rounds: dict[str, int] = {}  # task -> highest occurrence number ever assigned to this node
        self._late: set[ShardId] = set()  # shards that just became local and may have unacknowledged reports
        self._reports: dict[ShardId, list[RunReport]] = {}
        self._begun: dict[ShardId, list[JobId]] = {}
        self._progress: dict[ShardId, dict[JobId, Progress]] = {}
        self._over: dict[
            ShardId, Incarnation
        ] = {}  # shard -> the node that is taking it over; its assignments are rejected
        self.closed = False  # if true, this node is leaving and accepts no new jobs

    # --- capacity and outgoing messages -------------------------------------------------------------------------------

    @property
    def held_count(self) -> int:
        return len(self._held) + len(self._waits)

    @property
    def own_room(self) -> int:
        """The number of jobs that this node can accept now, not counting slots that are offered to primaries."""
        if self.closed or not self._majority.holds:
            return 0
        offers = self.flow_control.offered
        offered = sum(offers.values()) if offers else 0
        return self._roster.mine.capacity - len(self._held) - len(self._waits) - offered

    @property
    def has_line(self) -> bool:
        """Whether any primary is waiting for a free slot on this node."""
        return bool(self.flow_control.waiting)

    def settle(self, own_waits: bool) -> None:
        """Send pending reports, start queued runs, and offer free slots to waiting primaries.

        `has_local_work` is true if jobs of this node's own shards also compete for the slots.
        """
        self._say()  # reports go first, or the window in a report would overwrite the offer
        if self._waits:
            for job in [job for job in self._waits if job not in self._held]:
                self._begin_next(job)
        flow_control = self.flow_control
        if flow_control.waiting or flow_control.throttled:
            flow_control.offer_slots(self.own_room, own_waits)
        self._agenda.assignments = bool(flow_control.waiting or flow_control.throttled or self._waits)

    def _say(self) -> None:
        if self._begun or self._progress:
            self._say_begun()
        reports, self._reports = self._reports, {}
        for shard_id, ended in reports.items():
            size = 100 + 30 * len(ended) + sum([len(it.outcome.result) for it in ended])
            window = self.flow_control.next_window(shard_id.primary, is_closed=self.closed)
            self._outbox.send_reliable(shard_id.primary, RunsFinished(shard_id, ended, window), size)

    def _say_begun(self) -> None:
        for shard_id, jobs in self._begun.items():
            self._outbox.send_reliable(shard_id.primary, RunsStarted(shard_id, jobs))
        for shard_id, further in self._progress.items():
            size = 100 + sum([60 + 4 * len(it.text) for it in further.values()])
            self._outbox.send_reliable(
                shard_id.primary, RunsStarted(shard_id, list(further), list(further.values())), size
            )
        self._begun, self._progress = {}, {}

    # --- accepting jobs -----------------------------------------------------------------------------------------------

    def take(self, shard_id: ShardId, runs: list[Run]) -> None:
        """Accept and start runs from one of this node's own shards."""
        held = self._held
        self.flow_control.add_count(shard_id.primary, len(runs))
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
        """Add an already counted assignment. Append its run to `to_start`, or queue it behind an earlier run."""
        run = loan.run
        if run.number:
            task = run.header.task
            self.rounds[task] = max(run.number, self.rounds.get(task, 0))
        if run.job in self._held:
            self._waits[run.job] = loan
            self._agenda.assignments = True
        else:
            self._held[run.job] = loan
            begun.append(run)

    def on_grant(self, sender: Incarnation, message: AssignJobs) -> None:
        """Accept jobs from another primary, and return those that this node cannot run or has no capacity for."""
        shard_id = message.shard_id
        if shard_id.primary != sender:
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
        self.starts.begin(begun, shard_id, message.after_index)
        if back:
            self._note_refused(runs, back)
            self._agenda.assignments = True
        if back and shard_id not in self.moves.moved:
            self._outbox.send_reliable(sender, ReturnJobs(shard_id, back, flow_control.throttle(sender)))
        stands_in_line = back or (message.more and (flow_control.waiting or sender in flow_control.throttled))
        if stands_in_line and not self.closed:
            flow_control.waiting[sender] = None

    def _note_refused(self, runs: Sequence[Run], back: Collection[JobId]) -> None:
        """Remember that the `returned` jobs never started here.

        A primary that is handing off its shard may miss `ReturnJobs`. `handle_check` then repeats it to the next
        primary.
        """
        back = set(back)
        # Only first attempts are safe: another primary may have an older record, of an attempt that did start.
        self._refused.update((run.job, None) for run in runs if run.attempt == 1 and run.job in back)
        while len(self._refused) > REFUSED_MAX_COUNT:
            del self._refused[next(iter(self._refused))]

    def take_refused(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Return those of `jobs` that this node rejected and certainly never started, and forget them."""
        refused = [job for job in jobs if job in self._refused]
        for job in refused:
            del self._refused[job]
        return refused

    def _goes_on(self, shard_id: ShardId, run: Run) -> bool:
        """Let a run that is already in progress count as the new assignment `run`, and return whether it does.

        This is allowed if the earlier assignment came from the same shard, from this node, or from a former member.
        """
        loan = self._held.get(run.job)
        before = None if loan is None else loan.shard_id
        if loan is None or before is None:
            return False
        if before != shard_id and before.primary.node != self._roster.mine.life.node and before.primary in self._roster:
            return False
        self._uncount(loan)
        self.flow_control.add_count(shard_id.primary, 1)
        loan.begun_as = loan.begun_as or loan.run.attempt
        loan.shard_id, loan.run = shard_id, run
        if loan.started:
            self._begun.setdefault(shard_id, []).append(run.job)
            self._agenda.assignments = True
        return True

    # --- running and finishing ----------------------------------------------------------------------------------------

    def on_started(self, jobs: Sequence[JobId]) -> list[JobId]:
        """Record that the executor has started `jobs`. Return the local ones, and queue messages for the others."""
        own: list[JobId] = []
        for job in jobs:
            loan = self._held.get(job)
            if loan is None or loan.shard_id is None:
                continue
            loan.started = True
            if loan.shard_id.primary.node == self._roster.mine.life.node:
                own.append(job)
            else:
                self._begun.setdefault(loan.shard_id, []).append(job)
                self._agenda.assignments = True
        return own

    def on_progress(self, told: Mapping[JobId, Progress]) -> dict[JobId, Progress]:
        """Handle progress from the executor. Return the updates for local jobs, and queue messages for the others."""
        own: dict[JobId, Progress] = {}
        for job, progress in told.items():
            loan = self._held.get(job)
            if loan is None or loan.shard_id is None:
                continue
            if loan.shard_id.primary.node == self._roster.mine.life.node:
                own[job] = progress
            else:
                self._progress.setdefault(loan.shard_id, {})[job] = progress
                self._agenda.assignments = True
        return own

    def on_finished(self, reports: Sequence[RunReport]) -> tuple[dict[ShardId, list[RunReport]], list[RunReport]]:
        """Handle the executor's reports of finished runs, and queue those for other primaries to be sent.

        Returns:
            The reports for this node's own shards, by shard, and the reports that no primary is waiting for.
        """
        own: dict[ShardId, list[RunReport]] = {}
        unknown: list[RunReport] = []
        held = self._held
        before: ShardId | None = None
        decides = True
        told: list[RunReport] = []  # the reports for `current_shard`
        ended: list[tuple[ShardId, list[RunReport], bool]] = []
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
            self.flow_control.add_count(shard_id.primary, -len(its))
            if decides:
                own.setdefault(shard_id, []).extend(its)
            elif shard_id.primary.node != self._roster.mine.life.node:  # otherwise the shard's primary is not known yet
                self._reports.setdefault(shard_id, []).extend(its)
                self._agenda.assignments = True
        if len(self._unsettled) > UNSETTLED_MAX_COUNT:
            gone = [
                job for job, it in self._unsettled.items() if it.shard_id and it.shard_id.primary not in self._roster
            ]
            for job in gone:
                del self._unsettled[job]
        return own, unknown

    def _begin_next(self, job: JobId) -> None:
        """Start the queued run of a job whose earlier run has ended, unless this node lacks a majority."""
        if self._majority.holds:
            loan = self._held[job] = self._waits.pop(job)
            self._outbox.start([loan.run])

    def _uncount(self, loan: Loan) -> None:
        if loan.shard_id is not None:
            self.flow_control.add_count(loan.shard_id.primary, -1)

    def on_settled(self, sender: Incarnation, message: ReportsAcked) -> None:
        """Drop the reports that the primary has committed."""
        unsettled = self._unsettled
        shard_id: ShardId | None = message.shard_id
        for job in message.jobs:
            loan = unsettled.get(job)
            if loan is not None and (loan.shard_id is shard_id or loan.shard_id == message.shard_id):
                shard_id = loan.shard_id  # most assignments share this object, so the identity test succeeds
                del unsettled[job]

    def on_recall(self, sender: Incarnation, message: RecallJobs) -> None:
        """Stop the listed runs, or return them if they are still queued. Finished runs are reported as usual."""
        for job in message.jobs:
            waits = self._waits.get(job)
            if waits is not None and waits.shard_id == message.shard_id:
                del self._waits[job]
                self._uncount(waits)
                self._note_refused([waits.run], [job])
                window = self.flow_control.next_window(sender, is_closed=self.closed)
                self._outbox.send_reliable(sender, ReturnJobs(message.shard_id, [job], window))
                continue
            loan = self._held.get(job)
            if loan is not None and loan.shard_id == message.shard_id:
                self.starts.stop(job)

    def on_not_yours(self, sender: Incarnation, message: RunsObsolete) -> None:
        """Abandon runs that their primary no longer needs, because it declared this node dead or reassigned them."""
        for job in message.jobs:
            loan = self._held.get(job)
            if loan is not None and loan.shard_id == message.shard_id:
                self._break_off(loan)

    def _break_off(self, loan: Loan) -> None:
        """Stop a run, and discard its report when it arrives."""
        self._uncount(loan)
        loan.shard_id = None
        self.starts.stop(loan.run.job)

    def cannot_stop(self, job: JobId) -> bool:
        """Handle a run that the executor cannot stop. Return True for a local job, and notify the primary otherwise."""
        loan = self._held.get(job)
        if loan is not None:
            loan.unstoppable = True
        if loan is None or loan.shard_id is None:
            return False
        if loan.shard_id.primary.node == self._roster.mine.life.node:
            return True
        self._outbox.send_reliable(loan.shard_id.primary, CannotStop(loan.shard_id, job))
        return False

    def on_check(self, sender: Incarnation, message: CheckAssignments) -> None:
        """Reply to a primary that asks about old assignments: resend reports, and list the jobs that are not here."""
        gone: list[JobId] = []
        for job in message.jobs:
            unsettled = self._unsettled.get(job)
            if unsettled is not None and unsettled.shard_id == message.shard_id and unsettled.report is not None:
                self._reports.setdefault(message.shard_id, []).append(unsettled.report)  # the first report was lost
            elif not self.holds(job, message.shard_id):
                gone.append(job)
        back = self.take_refused(gone)
        if back:
            window = self.flow_control.next_window(sender, is_closed=self.closed)
            self._outbox.send_reliable(sender, ReturnJobs(message.shard_id, back, window))
            gone = [job for job in gone if job not in back]
        if gone:
            self._outbox.send_reliable(sender, AssignmentsMissing(message.shard_id, gone))

    def holds(self, job: JobId, shard_id: ShardId) -> bool:
        """Return whether this node has an assignment or an unacknowledged report for `job` from this shard."""
        return any(
            (loan := table.get(job)) is not None and loan.shard_id == shard_id
            for table in (self._held, self._waits, self._unsettled)
        )

    def thaw(self, shard_id: ShardId) -> None:
        """Note that this node is the active primary of a shard again, so that it applies the reports kept for it."""
        self._late.add(shard_id)

    # --- changes of primary -------------------------------------------------------------------------------------------

    def held_of(self, shard_id: ShardId) -> list[ActiveAssignment]:
        """Return the assignments from a shard, including finished ones whose report is not acknowledged."""
        told: list[ActiveAssignment] = []
        for table in (self._held, self._waits, self._unsettled):
            for loan in table.values():
                if loan.shard_id == shard_id:
                    told.append(ActiveAssignment(loan.run, loan.started, loan.report))
        return told

    def answer_loans(self, to: Incarnation, ref: int, shard_id: ShardId, heir: ShardId | None, *, kept: bool) -> None:
        """Send the assignments from a shard to the node that is taking it over, and fence the shard.

        Later assignments from a fenced shard are rejected. `successor` and `has_replica` are sent as the fields `into`
        and `has_replica` of `ActiveAssignments`.
        """
        told = self.held_of(shard_id)
        self._over[shard_id] = to
        if len(self._over) > OVER_MAX_COUNT:
            del self._over[next(iter(self._over))]
        for first in range(0, max(1, len(told)), HELD_PER_MESSAGE):
            part = told[first : first + HELD_PER_MESSAGE]
            size = 100 + sum(
                200 + len(it.run.params) + len(it.run.checkpoint) + it.run.header.carried_bytes for it in part
            )
            self._outbox.send_reliable(
                to, ActiveAssignments(ref, part, heir, first + HELD_PER_MESSAGE < len(told), kept), size
            )

    def go_on(self, shard_id: ShardId, asker: Incarnation) -> None:
        """Accept assignments from a shard again, because `requester` has cancelled its takeover."""
        asked_by = self._over.get(shard_id)
        if asked_by is not None and asked_by.node == asker.node:
            del self._over[shard_id]
        if asker == shard_id.primary:  # the primary ignored reports while it was unsure of its role
            ended = [it.report for it in self._unsettled.values() if it.shard_id == shard_id and it.report is not None]
            if ended:
                self._reports[shard_id] = ended

    def on_shard_moved(self, message: ShardMoved) -> None:
        """Move the assignments of a shard to its new primary, and send the unacknowledged reports there."""
        before = message.shard_id
        into = self.moves.record(before, message.into, is_partial=message.more)
        for table in (self._held, self._waits):
            for loan in table.values():
                if loan.shard_id == before:
                    self._uncount(loan)
                    loan.shard_id = into
                    self.flow_control.add_count(into.primary, 1)
                    loan.apart = False
        self._begun.pop(before, None)
        self._progress.pop(before, None)
        self._reports.pop(before, None)
        is_mine = into.primary == self._roster.mine.life
        if is_mine:
            self._late.add(into)
        for loan in self._unsettled.values():
            if loan.shard_id == before:
                loan.shard_id = into
                if loan.report is not None and not is_mine:
                    self._reports.setdefault(into, []).append(loan.report)

    def take_late(self) -> dict[ShardId, list[RunReport]]:
        """Remove and return the unacknowledged reports for the shards that have just become local.

        If such a shard is already being handed off again, its reports stay here and follow it to the next primary.
        """
        shard_ids, self._late = {it for it in self._late if self._deciding(it) is not None}, set()
        late: dict[ShardId, list[RunReport]] = {}
        for job, loan in list(self._unsettled.items()) if shard_ids else ():
            if loan.shard_id is not None and loan.shard_id in shard_ids and loan.report is not None:
                del self._unsettled[job]
                late.setdefault(loan.shard_id, []).append(loan.report)
        return late

    def forget_home(self, home: Incarnation, now: Incarnation | None) -> None:
        """Remove the window and the fences of a member that is gone. Its assignments wait for the next primary.

        Args:
            new: The new incarnation of the member if it has rejoined, or None if it was declared dead or has left.
        """
        if now is None:
            for loan in self._held.values():
                loan.apart = loan.apart or (loan.shard_id is not None and loan.shard_id.primary == home)
        self.flow_control.forget(home)
        for shard_id, asker in list(self._over.items()):
            if asker == home and shard_id.primary in self._roster:
                del self._over[shard_id]

    def be_reborn(self, before: Incarnation) -> None:
        """Resynchronize with the primaries after this node has rejoined with a new incarnation.

        Some primaries have declared this node dead and reassigned its jobs, and others have not. Started runs continue
        and are announced again, until their primary replies `RunsObsolete`. Finished runs are reported again. Runs that
        have not started are dropped, because they may have been assigned to another worker.
        """
        self._reports.clear()
        self._begun.clear()
        self._progress.clear()
        self._over.clear()  # a node that is taking over a shard will not send the outcome to the new incarnation
        back: dict[ShardId, list[JobId]] = {}
        for table in (self._held, self._waits):
            for job, loan in list(table.items()):
                shard_id = loan.shard_id
                if shard_id is None or shard_id.primary.node == before.node:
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
            self._outbox.send_reliable(shard_id.primary, AssignmentsMissing(shard_id, jobs), 60 + 20 * len(jobs))
        for loan in self._unsettled.values():
            if loan.shard_id is not None and loan.report is not None and loan.shard_id.primary.node != before.node:
                self._reports.setdefault(loan.shard_id, []).append(loan.report)
        self._refused.clear()
        self.flow_control.reset_after_rejoin()

    def give_all_back(self) -> None:
        """Stop accepting jobs and offering slots, because this node is leaving."""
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
        """Whether this node has an assignment, or a report that a current member has yet to acknowledge."""
        return bool(self._held or self._waits) or any(
            loan.shard_id is not None and loan.shard_id.primary in self._roster for loan in self._unsettled.values()
        )

    def check(self) -> None:
        """Check the invariants of the assignments.

        Raises:
            Bug: Assignments are miscounted, or pending work is not flagged and would never be done.
        """
        flow = self.flow_control
        left = (self._begun, self._progress, self._reports, self._waits, self._late, flow.waiting, flow.throttled)
        if any(left) and not (self._agenda.assignments or self._agenda.cluster):
            raise Bug(f"assignments have pending work that is not flagged: {left}")
        counts: dict[Incarnation, int] = {}
        for table in (self._held, self._waits):
            for loan in table.values():
                if loan.shard_id is not None:
                    counts[loan.shard_id.primary] = counts.get(loan.shard_id.primary, 0) + 1
        if counts != flow_control.counts:
            raise Bug(f"assignment counts are {flow_control.counts}, expected {counts}")
