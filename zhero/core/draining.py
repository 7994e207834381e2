"""Graceful shutdown: the node hands its shards over, lets running jobs finish, and sends its leave message.

Shards go at once to a member that stays (`failover/transfer.py`), so a later kill costs only the jobs that still run
here. Running jobs and the application can use the node until the end; clients are sent to other nodes.

If no member stays, as when a whole service stops, what happens depends on the journal:

- With a journal that the user configured, jobs that have not started are left in it.
- With the default journal, the node runs the jobs that are ready, because the program may never start again.
- Without a journal, the node runs what is ready and hands the rest to the oldest member. That member waits for a new
  node if it has jobs that would be lost, and reports how many were.

The node keeps its replicas until their primaries have other backups, and takes part in failovers until it has left.
At the deadline it interrupts the remaining runs and waits for them to stop, so their permits are not released early.
"""

from __future__ import annotations

from functools import partial

from .api.admission import Admission
from .api.calls import Calls
from .api.inspection import Inspection
from .dispatch.dispatcher import Dispatcher
from .dispatch.loans import Loans
from .failover.census import LATE_MS
from .failover.owner import Ownership
from .failover.rejoin import Rejoin
from .failover.takeover import Takeover
from .failover.transfer import Transfer
from .journal.writer import JournalWriter
from .membership.membership import Membership
from .membership.roster import Roster, Row
from .replication.backup import Replicas
from .replication.home import Replication
from .replication.log import ShardLog, Shards
from .schema.effects import Asker, Outbox
from .schema.entries import Orphaned
from .schema.messages import NO_COPY, Received
from .schema.requests import TO_ALL, Leave, Left, Refusal, Refused, Response
from .schema.values import Life, ShardId, earliest

CLIENTS_MAX_COUNT = 1_000
CLIENT_MS = 10_000
"""A client that has asked for nothing for so long does so at another node, once its connection here is over."""
LINGER_MS = 200
"""What a client has sent before it knew is here by then."""
ASK_MS = LATE_MS + 500
"""Who does not know yet what is still its own may find out for so long, though its time is up, and whose loop was late
hears first what has come meanwhile: until then it can't say which jobs have ended here, and they would run again. So a
member whose loop is late is waited for, too."""
LAST_START_PERCENT = 75
"""After this share of its drain time the node starts no job that can wait: the deadline might cut the run short."""
STOP_MS = 4_000
"""How long the node waits for interrupted runs to stop. The executor ends them by force before this is over."""


class Draining:
    """Ends this node's part in the cluster."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        membership: Membership,
        admission: Admission,
        calls: Calls,
        loans: Loans,
        dispatcher: Dispatcher,
        replication: Replication,
        replicas: Replicas,
        takeover: Takeover,
        transfer: Transfer,
        rejoin: Rejoin,
        ownership: Ownership,
        journal: JournalWriter,
        inspection: Inspection,
        outbox: Outbox,
    ) -> None:
        self._roster = roster
        self._shards = shards
        self._membership = membership
        self._admission = admission
        self._calls = calls
        self._loans = loans
        self._dispatcher = dispatcher
        self._replication = replication
        self._replicas = replicas
        self._takeover = takeover
        self._transfer = transfer
        self._rejoin = rejoin
        self._ownership = ownership
        self._journal = journal
        self._inspection = inspection
        self._outbox = outbox
        self.is_visitor = False
        self.has_waiting_jobs = False  # a running job is waiting for another job's result
        self._stop_by_ms: int | None = None  # set once the runs have been interrupted
        self._askers: list[Asker] = []
        self._until_ms = 0
        self._last_start_ms: int | None = None  # None once it has passed
        self._refused_by: dict[Life, None] = {}
        self._clients: dict[Life, int] = {}
        self._lingers_until_ms: int | None = None
        self._expects_heir_until_ms: int | None = None

    def on_client(self, life: Life, now_ms: int) -> None:
        """A client has said something."""
        if self._askers:
            self._tell(life, now_ms)
            return
        self._clients.pop(life, None)
        self._clients[life] = now_ms
        if len(self._clients) > CLIENTS_MAX_COUNT:
            del self._clients[next(iter(self._clients))]

    def begin(self, asker: Asker, call: Leave, now_ms: int) -> None:
        """Start draining, or change the deadline if the node is draining already."""
        if not self._askers:
            for row in self._roster.others:
                self.on_arrived(row)
            if self._roster.others or self._roster.gone:  # else it has always been alone
                self._expects_heir_until_ms = now_ms + self._shards.own.shard.limits.heir_wait_ms
        self._admission.draining = True
        if not self._membership.is_member:  # it has no running jobs, and nobody to hand new ones to
            self._admission.closed = True
        self._takeover.rests = self._journal.keeps
        self._calls.go_on(now_ms)
        self._replicas.leave()
        for life, heard_at_ms in self._clients.items():
            if now_ms - heard_at_ms < CLIENT_MS:
                self._tell(life, now_ms)
        self._clients.clear()
        self._askers.append(asker)
        self._until_ms = now_ms + call.within_ms
        if len(self._askers) == 1 or self._last_start_ms is not None:
            self._last_start_ms = now_ms + call.within_ms * LAST_START_PERCENT // 100

    def visit(self) -> None:
        """It will leave soon, and others know so from the start."""
        self.is_visitor = self._takeover.rests = True

    def on_arrived(self, row: Row) -> None:
        """A member that does not know that this one leaves. A receipt says so; this one is for no copy."""
        self._outbox.post(row.life, Received(ShardId("own", self._roster.mine.life, 0), NO_COPY, leaves=True))

    def _tell(self, client: Life, now_ms: int) -> None:
        self._outbox.send(client, Response(TO_ALL, Refused(Refusal.LEAVING, "it is stopping")))
        self._lingers_until_ms = now_ms + LINGER_MS

    @property
    def is_begun(self) -> bool:
        """Whether it leaves, and has not left yet."""
        return bool(self._askers)

    def on_slept(self, late_ms: int, now_ms: int) -> None:
        """This node has slept for so long."""
        if self._askers:
            self._until_ms = max(self._until_ms, now_ms + min(late_ms, ASK_MS))

    def on_gone(self, life: Life) -> None:
        """That life is over."""
        self._refused_by.pop(life, None)

    def deadline_ms(self) -> int | None:
        """When the time is up."""
        if not self._askers:
            return None
        until_ms = self._until_ms + ASK_MS if self._rejoin.is_open else self._until_ms
        if self._stop_by_ms is not None:
            until_ms = max(until_ms, self._stop_by_ms)
        last_start_ms = self._last_start_ms if self._journal.keeps or self._roster.others else None
        return earliest(until_ms, last_start_ms, self._lingers_until_ms, self._expects_heir_until_ms)

    def settle(self, now_ms: int) -> None:
        """Hand over what is left to do, and wait for what runs; a node that is alone works on instead."""
        if not self._askers:
            return
        if self._last_start_ms is not None and now_ms >= self._last_start_ms:
            self._last_start_ms = None
        heir = self._heir()
        if self._takes_jobs(heir):
            self._loans.closed = False
        else:
            self._loans.give_all_back()
        if heir is not None:
            self._dispatcher.closed = self._takeover.closed = self._ownership.closed = True
            for log in list(self._shards):
                if log.frozen or (_is_empty(log) and log.name != "delayed"):
                    continue
                if now_ms < self._until_ms or not self._has_copy(log):  # else it would have two homes
                    to = self._backup(log) or heir.life
                    self._transfer.give(log, to, partial(self._on_gift, to), now_ms)
        else:  # other draining members may need a job from here
            self._dispatcher.closed = self._stop_by_ms is not None
            self._dispatcher.check_often(now_ms)
        if self._lingers_until_ms is not None and now_ms >= self._lingers_until_ms:
            self._lingers_until_ms = None
        if self._expects_heir_until_ms is not None and now_ms >= self._expects_heir_until_ms:
            self._expects_heir_until_ms = None
        owes = self._lingers_until_ms is not None or self._calls.owes_answers
        busy = owes or self._transfer.is_giving or self._takeover.is_busy or self._loans.is_busy
        busy = busy or self._shards.own.frozen or self._replicas.are_needed(self._roster)
        is_draining = self._stop_by_ms is None and now_ms < self._until_ms
        if is_draining and (busy or (heir is None and self._can_go_on())):
            return
        if now_ms < self._until_ms + ASK_MS and self._rejoin.is_open:
            return
        if self._stop_by_ms is None:
            self._stop_by_ms = now_ms + STOP_MS
            self._dispatcher.closed = True
            self._loans.interrupt_all()
        if now_ms >= self._stop_by_ms or not self._loans.has_stoppable_runs:
            self._leave(now_ms)

    def _takes_jobs(self, heir: Row | None) -> bool:
        """Whether this node still starts jobs."""
        if self._stop_by_ms is not None:
            return False
        if self._last_start_ms is None and (heir is not None or self._journal.keeps):
            return False
        if self.has_waiting_jobs and not any(row.has_workers and not row.leaves for row in self._roster.others):
            return True  # otherwise nobody would run the job that it waits for
        return heir is None and not self._journal.takes_work

    def _leave(self, now_ms: int) -> None:
        """Send the leave message and reply to the callers that wait for it."""
        self._admission.closed = self._replication.closed = self._transfer.closed = True
        self._calls.go_on(now_ms)
        lost = 0 if self._journal.keeps else self._inspection.orphaned()
        for log in self._shards:
            if self._journal.keeps and not log.frozen:
                self._requeue_own_runs(log)
            if _is_empty(log) and not self._journal.failed:  # else it may come back from a journal that lacks the end
                self._replication.retire(log)
            else:
                self._replication.flush(log, now_ms)
                self._replication.renew(log)  # whoever has a copy takes over
            # What still ends here is not known to others, and runs again. What the journal had may be another's by now:
            # in seed 7200242 a node left before it had met anybody, and became the owner of a queue that had another.
            log.frozen = log.frozen or bool(self._roster.others)
        self._rejoin.close()
        self._membership.leave()
        for asker in self._askers:
            self._outbox.answer(asker, Left(lost))
        self._askers = []

    def _requeue_own_runs(self, log: ShardLog) -> None:
        """Record that runs which could not be interrupted are over, or a restart would count them as crashes."""
        mine = self._roster.mine.life
        runs = [it for it in log.shard.records.values() if it.executor == mine]
        # The restart finishes the others as lost or cancelled, without counting a crash.
        jobs = [it.job for it in runs if not (it.header.once or it.target or it.cancel_asked)]
        if jobs:
            log.append(Orphaned(jobs, []))

    def _has_copy(self, log: ShardLog) -> bool:
        """Whether a member that stays has all of it, or will have read it when it hears the farewell."""
        rows = [self._roster.get(life) for life, it in log.followers.items() if it.receipt >= 0]
        return any(row is not None and not row.leaves for row in rows)

    def _heir(self) -> Row | None:
        """Who is to have what this node leaves behind: the oldest that stays.

        Where all leave it is the oldest of them, once this node has done what it can; a journal needs none.
        """
        mine = self._roster.mine
        rows = [row for row in self._roster.peers if row.life not in self._refused_by]
        heir = min(rows, key=lambda row: (row.leaves, row.lagging, row.joined, row.life), default=None)
        if heir is None or not heir.leaves:
            return heir
        is_last = (mine.joined, mine.life) < (heir.joined, heir.life)
        return None if is_last or self._journal.keeps or self._has_work() else heir

    def _backup(self, log: ShardLog) -> Life | None:
        """One that stays, and has nearly all of it already. Whoever is to own the delayed queue is the oldest."""
        if log.name == "delayed":
            return None
        able = [row for row in self._roster.peers if not (row.leaves or row.lagging or row.life in self._refused_by)]
        return next((row.life for row in able if self._replication.has_all(log, row.life)), None)

    def _on_gift(self, heir: Life, into: ShardId | None, now_ms: int) -> None:
        if into is None:
            self._refused_by[heir] = None

    def _can_go_on(self) -> bool:
        """Whether something that is left here may still end, or find an heir."""
        if self._loans.is_busy or any(life in self._roster for log in self._shards for life in log.shard.lent):
            return True  # how that ends is to be recorded here
        others_leave = any(row.leaves for row in self._roster.peers)
        if others_leave and self._ownership.is_mine:
            return True  # the owner leaves last: the others' jobs may still enqueue delayed jobs or start flows
        if self._journal.keeps:
            return self._has_work() and not self._loans.closed
        heir_may_come = others_leave or self._expects_heir_until_ms is not None
        return self._has_work() or (heir_may_come and self._shards.jobs_count > 0)

    def _has_work(self) -> bool:
        """Whether jobs are ready that this node can run. What is due later is nothing to wait for."""
        mine = self._roster.mine
        return mine.has_workers and any(
            task in mine.specs and task not in self._roster.pauses.tasks
            for log in self._shards
            for (task, _), count in (*log.shard.waiting_tasks().items(), *log.shard.limited_tasks().items())
            if count
        )


def _is_empty(log: ShardLog) -> bool:
    """Whether nobody would miss it: how jobs ended is asked for later, too."""
    shard = log.shard
    return not (len(shard) or shard.dead or shard.plans or len(shard.memory))
