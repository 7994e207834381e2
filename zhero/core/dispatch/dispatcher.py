"""The dispatcher: it assigns the ready jobs of this node's shards to workers.

The primary decides alone. It assigns each job to the next worker in turn (`balancing.py`) among those that accept the
task, have free capacity and are not lagging. The capacity of a remote worker is its last reported *window* minus the
jobs that are assigned to it (`flow_control.py`). A window is an absolute number, so a repeated update does no harm. A
job stays on its primary until a worker has a slot for it, so no other work stealing is needed.

A first run starts when the job's entry is committed. Some runs also wait until the assignment itself is committed:
later attempts, at-most-once jobs, jobs with a slow rate limit, and all jobs in majority mode.

Two shortcuts reduce latency. If a job waits for only one backup and that backup is the next worker, the assignment
travels with the log entry and saves a round trip (`start_gate.py`). A single ready job bypasses the ready queues
(`Dispatcher.dispatch_single`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

from ...errors import Bug
from ..jobs.limited import ReadParam
from ..membership.majority import Majority
from ..membership.roster import Roster, Row
from ..replication.log import ShardLog, Shards
from ..schema.effects import Outbox
from ..schema.entries import Assigned, Done, Unassigned
from ..schema.facts import FunctionMissing
from ..schema.gossip import WAITS_FOR_JOURNAL
from ..schema.messages import AssignJobs, AssignmentBatch, CheckAssignments, NoWork, WindowUpdate, WorkAvailable
from ..schema.records import PREFIX_BYTES, InFlightBatch
from ..schema.values import Incarnation, JobId, Outcome, Run, ShardId, Status, WorkKey, earliest
from .loans import Loans
from .lots import in_grants, lots_of
from .turns import QUICK_MS, STRIDE, Accounts
from .wait_times import WaitTimes

TURN_SHARE = 32
"""When several workers have capacity, each gets this fraction (1/N) of its free capacity per turn, at least one job.

Only the windows for short jobs are large enough for a batch of more than one job.
"""
GRANT_MAX_COUNT = 1_000
CHECK_MS = 5_000
"""Interval between checks for lost assignments."""
CHECK_DRAINING_MS = 250
"""Interval between checks during a graceful shutdown, which waits until all assignments are accounted for."""


class Dispatcher:
    """The component that assigns ready jobs to workers, and tracks the turn and the window of each worker.

    Args:
        flush_entries: Sends the pending entries of a shard to its backups, ahead of any later message to them.
        read_param: Reads the argument by which a limit is partitioned.
    """

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        loans: Loans,
        outbox: Outbox,
        hand_on: Callable[[ShardLog, int], None],
        read_param: ReadParam,
    ) -> None:
        self._hand_on = hand_on
        self._read_param = read_param
        self._roster = roster
        self._majority = majority
        self._shards = shards
        self._loans = loans
        self._outbox = outbox
        self._agenda = outbox.pending_work
        self._accounts = Accounts()
        self.wait_times = WaitTimes()
        self._grants: dict[tuple[Incarnation, str], tuple[ShardLog, list[AssignmentBatch]]] = {}
        # `AssignJobs.after_index` for assignments sent with their entries
        self._after: dict[tuple[Incarnation, str], int] = {}
        self._holds_back_until_ms: int | None = None
        self.closed = False  # if true, no more jobs are assigned
        self.doubtful = False  # peers may have declared this node dead, so no run may start
        self._put_off: list[
            tuple[ShardLog, JobId, Incarnation, int]
        ] = []  # starts that wait until membership is confirmed
        self._unsaid: dict[JobId, int] = {}  # assigned job whose worker is not notified yet -> index of the entry
        self._to_begin: dict[Incarnation, int] = {}  # worker -> assignments that wait to be committed; no zero counts
        self._renamed: set[WorkKey] = set()  # at most one for each work key
        self.now_ms = 0  # the current engine time, for commit callbacks
        self._check_at_ms = 0
        self._check_ms = CHECK_MS
        # the attempt of each job that was assigned at the last check
        self._checked: dict[tuple[ShardId, JobId], int] = {}

    # --- updates about workers ----------------------------------------------------------------------------------------

    def on_window_update(self, sender: Incarnation, message: WindowUpdate) -> None:
        account = self._accounts[sender]
        account.window, account.asked = message.window, False
        account.offered = message.window is not None
        self._agenda.dispatch = True

    def on_window(self, sender: Incarnation, window: int | None, now_ms: int) -> None:
        """Store the window that a worker sent with a report or with returned jobs."""
        account = self._accounts[sender]
        account.window = window
        account.quick_until_ms = now_ms + QUICK_MS

    def forget(self, life: Incarnation) -> None:
        """Drop the state of a worker that is no longer a member."""
        self._accounts.pop(life, None)

    def be_reborn(self, before: Incarnation) -> None:
        """Drop the state of all workers, because they see this node as a new member."""
        self._accounts.clear()

    # --- assigning ----------------------------------------------------------------------------------------------------

    def hand_off(self, now_ms: int) -> bool:
        """Assign the only ready job without queueing it. Call this only while the cluster is steady.

        The job goes to the same worker that `process_pending` would choose.

        Returns:
            True if the job was assigned, or if there is nothing else to assign until the job is in a ready queue.
        """
        roster, log, delayed = self._roster, self._shards.own, self._shards.delayed
        lone = log.shard.lone()
        if lone is None or (delayed is not None and delayed.shard.has_ready):
            return False
        copies, group = lone
        work = group.header.work_key
        if work not in roster.matched:
            return False
        is_committed = log.committed(copies) >= group.number
        backup = None if is_committed or not log.followers else self._backup_to_lend_to(log, copies)
        row = self._whose_turn(work, now_ms) if is_committed or backup is not None else None
        if row is None or not (is_committed or row.life == backup):
            return self._holds_back_until_ms is None
        del log.shard.withheld.lines[copies]
        self._lend_lone(log, row, group.jobs[0], now_ms, 0 if is_committed else group.number)
        return True

    def _backup_to_lend_to(self, log: ShardLog, copies: int) -> Incarnation | None:
        """Return the backup that may be assigned a job before it acknowledges the job's entry, or None."""
        backup = log.only_backup(copies)
        if backup is None or log.written is None:
            return backup
        row = self._roster.rows.get(backup)
        return backup if row is not None and (row.protocol or 0) >= WAITS_FOR_JOURNAL else None

    def _whose_turn(self, work: WorkKey, now_ms: int) -> Row | None:
        """Return the worker whose turn it is to run a job with this work key, or None if none can take it now."""
        if not self._roster.others:
            mine = self._roster.mine
            return mine if work in mine.runs and self._room(mine) > 0 else None
        rooms = self._rooms({work})
        if not rooms:
            return None
        life = self._accounts.next(rooms)
        return None if self._must_wait(life, rooms, now_ms) else self._roster.rows[life]

    def _lend_lone(self, log: ShardLog, row: Row, job: JobId, now_ms: int, after: int) -> None:
        shard, account = log.shard, self._accounts[row.life]
        log.append(Assigned([job], row.life))
        self.wait_times.observe(shard, (job,), now_ms)
        claim, params = shard.claims[job], shard.claimed[job][PREFIX_BYTES:]
        account.turn += STRIDE // (row.slots or 1)
        account.quick_until_ms = now_ms + QUICK_MS
        if row is self._roster.mine:
            self._loans.take(log.id, [Run(job, claim.header, params, 1, 1, shard.epoch, claim.enqueued_at_ms)])
            return
        self._hand_on(log, now_ms)
        lot = AssignmentBatch([(job, params)], claim.header, 1, 1, shard.epoch, claim.enqueued_at_ms)
        self._outbox.send_reliable(row.life, AssignJobs(log.id, [lot], False, after), 325 + len(params))
        account.offered = False

    def settle(self, now_ms: int) -> None:
        """Assign as many ready jobs as the workers have capacity for, and send the assignments."""
        self._holds_back_until_ms = None
        if self._put_off:
            put_off, self._put_off = self._put_off, []
            for log, job, to, number in put_off:
                self._begin_if_lent(log, job, to, number)
        self._let_in(now_ms)
        waiting = self._waiting()
        if waiting and not self.closed:
            self._lend_all(waiting, now_ms)
            while self._let_in(now_ms):  # jobs that failed to get a permit went back, so others may be admitted
                self._lend_all(self._waiting(), now_ms)
            waiting = self._waiting()
        if self._roster.others or self._grants:
            if not self.closed:
                self._lend_with_copies(now_ms)
            self._post_grants(waiting)
        if self._roster.renamed:
            self._warn_of_renamed()
        self._agenda.dispatch = self._holds_back_until_ms is not None

    def _let_in(self, now_ms: int) -> bool:
        """Move the jobs that have permits available to the ready queues, and return whether there were any."""
        came = False
        for log in self._shards.logs:
            if log.shard.has_line and not log.frozen:
                came |= log.shard.let_in(self._read_param, now_ms)
        return came

    def _warn_of_renamed(self) -> None:
        """Emit `FunctionMissing`, once per function, when jobs run a different function than they were enqueued for."""
        renamed, self._roster.renamed = self._roster.renamed, []
        for task, function in renamed:
            if task in self._roster.specs and (task, function) not in self._renamed:
                self._renamed.add((task, function))
                self._outbox.emit(FunctionMissing(task, function, self._roster.specs[task].function))

    def _waiting(self) -> set[WorkKey]:
        """Return the work keys of the queued jobs, which need only a worker with free capacity."""
        waiting: set[WorkKey] = set()
        for log in self._shards.logs:
            if log.shard.has_line and not log.frozen:
                waiting.update(log.shard.waiting_tasks())
        if waiting:
            self._roster.match(waiting)
        return waiting

    @property
    def own_waits(self) -> bool:
        """Whether this node's shards have ready jobs that this node can run itself."""
        return not self.closed and not self._waiting().isdisjoint(self._roster.mine.runs)

    def _room(self, row: Row) -> int:
        if row is self._roster.mine:
            return self._loans.own_room - (self._to_begin.get(row.life, 0) if self._to_begin else 0)
        if row.lagging or not row.slots:
            return 0
        account = self._accounts.get(row.life)
        window = None if account is None else account.window
        return (row.slots if window is None else window) - self._lent_to(row.life)

    def _lent_to(self, life: Incarnation) -> int:
        count = 0
        for log in self._shards.logs:
            if life in log.shard.lent:
                count += log.shard.lent[life]
        return count

    def _lend_all(self, waiting: set[WorkKey], now_ms: int) -> None:
        logs = [log for log in self._shards.logs if not log.frozen]
        if not self._roster.others:  # a single node needs no load balancing
            mine = self._roster.mine
            room = self._room(mine)
            while room > 0 and (count := self._lend_some(logs, mine, min(room, GRANT_MAX_COUNT), now_ms)):
                room -= count
                if not any(log.shard.has_ready for log in logs):
                    break
            return
        rows, rooms = self._roster.rows, self._rooms(waiting)
        while rooms:
            life = self._accounts.next(rooms)
            if self._must_wait(life, rooms, now_ms):
                del rooms[life]
                continue
            count = self._lend_some(logs, rows[life], self._at_once(life, rooms), now_ms)
            if not count:
                del rooms[life]
                continue
            self._count(rows[life], count, rooms)
            if not any(log.shard.has_ready for log in logs):
                break

    def _lend_with_copies(self, now_ms: int) -> None:
        """Assign uncommitted jobs to their only backup, if it is that worker's turn.

        The assignment follows the log entry on the same ordered link, so the worker has the replica before the job.
        """
        for log in self._shards.logs:
            for copies in log.shard.withheld.copies() if not log.frozen else ():
                backup = self._backup_to_lend_to(log, copies)
                if backup is not None and self._lend_with_copy(log, copies, backup, now_ms):
                    self._hand_on(log, now_ms)

    def _lend_with_copy(self, log: ShardLog, copies: int, backup: Incarnation, now_ms: int) -> bool:
        wanted = log.shard.withheld.tasks(copies)
        self._roster.match(wanted)
        rows, rooms = self._roster.rows, self._rooms(wanted)
        lent = False
        while backup in rooms and self._accounts.next(rooms) == backup and not self._must_wait(backup, rooms, now_ms):
            row, count = rows[backup], self._at_once(backup, rooms)
            jobs = log.shard.take_withheld(count, copies, row.runs)
            if not jobs:
                break
            lent = True
            self._after[backup, log.name] = log.last
            self._lend_these(log, backup, jobs, now_ms)
            self._count(row, len(jobs), rooms)
            if len(jobs) < count:
                break  # no more jobs are available
        return lent

    def _rooms(self, wanted: set[WorkKey]) -> dict[Incarnation, int]:
        """Return the free capacity of each worker that has some and accepts any of the work keys in `wanted`."""
        rooms: dict[Incarnation, int] = {}
        for life, row in self._roster.rows.items():
            if not wanted.isdisjoint(row.runs) and (room := self._room(row)) > 0:
                rooms[life] = room
        self._accounts.forgive()
        return rooms

    def _at_once(self, life: Incarnation, rooms: dict[Incarnation, int]) -> int:
        """Return how many jobs to assign to a worker in one turn."""
        return min(rooms[life], GRANT_MAX_COUNT if len(rooms) == 1 else max(1, rooms[life] // TURN_SHARE))

    def _count(self, row: Row, count: int, rooms: dict[Incarnation, int]) -> None:
        """Account for `count` jobs assigned to `member`: advance its turn and reduce its free capacity."""
        self._accounts[row.life].turn += count * STRIDE // max(1, row.slots)
        rooms[row.life] -= count
        if rooms[row.life] <= 0:
            del rooms[row.life]

    def _must_wait(self, life: Incarnation, rooms: dict[Incarnation, int], now_ms: int) -> bool:
        """Return whether a worker is so far ahead of a responsive worker that it must let that worker catch up."""
        waits = False
        for other in self._accounts.left_behind(life, rooms, now_ms):
            row = self._roster.get(other)
            if row is not None and not row.lagging and self._lent_to(other):
                waits = True
                self._holds_back_until_ms = earliest(self._holds_back_until_ms, self._accounts[other].quick_until_ms)
        return waits

    def _lend_some(self, logs: list[ShardLog], row: Row, count: int, now_ms: int) -> int:
        """Assign up to `count` jobs to `member`, and return how many were assigned.

        The shards take turns, so a job that has just become due never waits behind a flood in the other shard.
        """
        # the order is kept per worker, or each worker could always get the same shard
        account = self._accounts[row.life]
        if account.last_first:
            logs = logs[::-1]
        lent = 0
        for place, log in enumerate(logs):
            still_to_serve = len(logs) - place
            share = -(-(count - lent) // still_to_serve)
            lent += self._lend(log, row, share, now_ms)
        account.last_first ^= lent > 0 and len(logs) > 1
        return lent

    def _lend(self, log: ShardLog, row: Row, count: int, now_ms: int) -> int:
        jobs = log.shard.take(count, row.life, row.runs)
        if jobs:
            self._lend_these(log, row.life, jobs, now_ms)
        return len(jobs)

    def _lend_these(self, log: ShardLog, life: Incarnation, jobs: list[JobId], now_ms: int) -> None:
        shard = log.shard
        paces = shard.paces_of(jobs)
        log.append(Assigned(jobs, life, paces))
        self.wait_times.observe(shard, jobs, now_ms)
        claims = shard.claims
        at_once: list[JobId] = []
        before: InFlightBatch | None = None
        for job in jobs:
            claim = claims.get(job)
            if claim is None:
                record = shard.record_of(job)
                header, attempt = record.header, record.attempt
            elif claim is before:
                at_once.append(job)
                continue
            else:
                header, attempt = claim.header, 1
            if attempt > 1 or header.once or paces or self._majority.is_on:
                copies = shard.copies_of(header)
                if copies or shard.is_journaled:
                    self._begin(log, life, at_once)
                    at_once = []
                    self._to_begin[life] = self._to_begin.get(life, 0) + 1
                    self._unsaid[job] = log.last
                    log.when_committed(copies, partial(self._begin_when_held, log, job, life, log.last))
                    continue
            before = claim
            at_once.append(job)
        self._begin(log, life, at_once)
        self._accounts[life].quick_until_ms = now_ms + QUICK_MS

    def _begin_when_held(self, log: ShardLog, job: JobId, to: Incarnation, number: int) -> None:
        self._agenda.dispatch = True
        left = self._to_begin.pop(to) - 1
        if left:
            self._to_begin[to] = left
        self._begin_if_lent(log, job, to, number)

    def _begin_if_lent(self, log: ShardLog, job: JobId, to: Incarnation, number: int) -> None:
        if self._unsaid.get(job) != number:
            return  # the job was returned, and may have been assigned again
        if self.doubtful:
            self._put_off.append((log, job, to, number))
            return
        del self._unsaid[job]
        record = log.shard.records.get(job)
        if record is None or record.worker is None or record.worker[:2] != to[:2]:
            return
        to = record.worker  # the worker may have rejoined with a new incarnation
        if log.frozen:
            return  # the next primary will check this assignment
        if record.cancel_requested:
            log.append(Done([job], [Outcome(Status.CANCELLED)], self.now_ms))
        elif to == self._roster.mine.life and self._loans.closed:
            log.append(Unassigned([job]))
        else:
            self._begin(log, to, [job])

    def take_back(self, log: ShardLog, now_ms: int) -> None:
        """Cancel the assignments that were not sent to their workers yet, before a shard is handed off.

        Otherwise the next primary would find that no worker has the job, and could not know that it never started.
        """
        for job in reversed(self._unsaid):  # in reverse, because each job goes to the front of the queue
            record = log.shard.records.get(job)
            if record is None or record.worker is None:
                continue
            if record.cancel_requested:
                log.append(Done([job], [Outcome(Status.CANCELLED)], now_ms))
            else:
                log.append(Unassigned([job]))
        self._unsaid = {job: number for job, number in self._unsaid.items() if job not in log.shard}

    def _begin(self, log: ShardLog, to: Incarnation, jobs: list[JobId]) -> None:
        if not jobs:
            return
        lots = lots_of(log.shard, jobs)
        if to == self._roster.mine.life:
            self._loans.take(log.id, [run for lot in lots for run in lot.runs()])
        else:
            self._grants.setdefault((to, log.name), (log, []))[1].extend(lots)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _post_grants(self, waiting: set[WorkKey]) -> None:
        grants, self._grants = self._grants, {}
        served = {life for life, _ in grants}
        for (life, _), (log, lots) in grants.items():
            row = self._roster.get(life)
            more = row is not None and not waiting.isdisjoint(row.runs)
            after = self._after.pop((life, log.name), 0)
            for part, size in in_grants(lots):
                self._outbox.send_reliable(life, AssignJobs(log.id, part, more, after), size)
        for row in self._roster.others:
            account = self._accounts.get(row.life)
            if account is None:
                continue
            if account.offered:
                if row.life in self._to_begin and row.life not in served:
                    continue  # keep the offered slot: the assignment that is being committed will use it
                account.offered = False
                if row.life not in served:
                    self._outbox.send_reliable(row.life, NoWork())
            elif (
                waiting
                and not account.asked
                and account.window is not None
                and account.window < row.slots
                and row.life not in served
                and not waiting.isdisjoint(row.runs)
            ):
                account.asked = True
                self._outbox.send_reliable(row.life, WorkAvailable())

    # --- lost assignments ---------------------------------------------------------------------------------------------

    def check_often(self, now_ms: int) -> None:
        """Look for lost assignments at short intervals from now on."""
        self._check_ms = CHECK_DRAINING_MS
        self._check_at_ms = min(self._check_at_ms, now_ms + CHECK_DRAINING_MS)

    def tick(self, now_ms: int) -> list[tuple[ShardLog, list[JobId]]]:
        """Ask workers about old assignments, because a primary may have died after logging one and before sending it.

        Returns:
            For each shard, the jobs that are assigned to this node but that this node does not have.
        """
        if now_ms < self._check_at_ms:
            return []
        self._check_at_ms = now_ms + self._check_ms
        before, self._checked = self._checked, {}
        lost: list[tuple[ShardLog, list[JobId]]] = []
        for log in self._shards.logs:
            if log.frozen or not log.shard.lent:
                continue
            old: dict[Incarnation, list[JobId]] = {}
            for record in log.shard.records.values():
                # Links are ordered, so a worker that lacks a job never received it. Skip unsent assignments: they would
                # look lost too, but could still be sent afterwards.
                if record.worker is not None and record.job not in self._unsaid:
                    self._checked[log.id, record.job] = record.attempt
                    if before.get((log.id, record.job)) == record.attempt:
                        old.setdefault(record.worker, []).append(record.job)
            for life, jobs in old.items():
                if life == self._roster.mine.life:
                    lost.append((log, [job for job in jobs if not self._loans.holds(job, log.id)]))
                elif life in self._roster:
                    for first in range(0, len(jobs), GRANT_MAX_COUNT):
                        self._outbox.send_reliable(
                            life, CheckAssignments(log.id, jobs[first : first + GRANT_MAX_COUNT]), 20_000
                        )
        return lost

    def refused(self) -> Iterator[tuple[ShardLog, list[JobId]]]:
        """Yield, by shard, the jobs that this node rejected and whose old primary left without learning of it."""
        if not self._lacks_loans:
            return
        mine = self._roster.mine.life
        for log in self._shards.logs:
            lent = [record.job for record in log.shard.records.values() if record.worker == mine]
            lost = [job for job in lent if job not in self._unsaid and not self._loans.holds(job, log.id)]
            refused = [] if log.frozen else self._loans.take_refused(lost)
            if refused:
                yield log, refused

    def deadline_ms(self) -> int | None:
        """Return when a fairness wait ends, a rate limit opens or assignments are checked, whichever is first."""
        holds_back_until_ms = None if self.doubtful else self._holds_back_until_ms
        if not (self.closed or self.doubtful):
            opens = [log.shard.opens_at_ms() for log in self._shards if not log.frozen]
            holds_back_until_ms = earliest(holds_back_until_ms, *opens)
        if self._roster.others or self._lacks_loans:
            for log in self._shards.logs:
                if log.shard.lent and not log.frozen:
                    return earliest(holds_back_until_ms, self._check_at_ms)
        return holds_back_until_ms

    @property
    def _lacks_loans(self) -> bool:
        """Whether this node's shards assign more jobs to this node than it has.

        This happens when a primary hands off its shard before it learns that this node had no capacity for some jobs.
        """
        mine = self._roster.mine.life
        return sum([log.shard.lent.get(mine, 0) for log in self._shards]) > self._loans.held_count

    def check(self) -> None:
        """Check that all assignments have been sent.

        Raises:
            Bug: An assignment is still waiting to be sent.
        """
        if self._grants or self._after:
            raise Bug("assignments were created but not sent")
