"""A node that leaves: it takes nothing new, hands over what is left, waits for what runs, and says farewell.

Its shards go at once to members that stay (`transfer.py`), with the outcomes of what has ended: so a kill that comes
later costs only what still runs here. A job that has not begun here goes back to its home. Only when all homes have
confirmed how their jobs ended here is it gone.

Where all members leave at once, as in a deploy, nobody stays. With a journal that somebody has asked for each node
leaves to that what has not begun. Else it may be a program that enqueues and ends, maybe for ever: each node does what
is ready, and leaves only what is due later to its journal. Without any it gives the rest to the oldest that leaves;
that one is the last to go, waits for a new member if it has jobs that would be lost, and says how many were.

Until then it keeps the copies that it has of others, and stays, if its time is not up, until each home has another in
its place, or says that nobody else could keep one. If a home dies meanwhile it takes part in the takeover, and hands on
what it takes over.

Clients that have asked for something lately are told at once, so that they ask another from then on; and it is there
for a moment longer to refuse what was on its way. Else a request could arrive where nobody reads any more, and whoever
sent it would not know whether it was heard. Nor does it go while somebody waits to hear what came of a request.

Who has no time leaves to its backups what they have copies of. After its farewell it decides nothing any more, however
long its process is still there: whoever has taken over does.

State: who waits to hear that this node has left, and until when; members that have refused what it leaves; when clients
were heard. Bounds: the roster; `CLIENTS_MAX_COUNT`, the latest.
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
        self._askers: list[Asker] = []
        self._until_ms = 0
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
        """Take nothing new from now on; again: with another limit."""
        if not self._askers:
            for row in self._roster.others:
                self.on_arrived(row)
            if self._roster.others or self._roster.gone:  # else it has always been alone
                self._expects_heir_until_ms = now_ms + self._shards.own.shard.limits.heir_wait_ms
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
        return earliest(until_ms, self._lingers_until_ms, self._expects_heir_until_ms)

    def settle(self, now_ms: int) -> None:
        """Hand over what is left to do, and wait for what runs; a node that is alone works on instead."""
        if not self._askers:
            return
        heir = self._heir()
        if heir is not None:
            self._loans.give_all_back()
            self._dispatcher.closed = self._takeover.closed = self._ownership.closed = True
            for log in list(self._shards):
                if log.frozen or (_is_empty(log) and log.name != "delayed"):
                    continue
                if now_ms < self._until_ms or not self._has_copy(log):  # else it would have two homes
                    to = self._backup(log) or heir.life
                    self._transfer.give(log, to, partial(self._on_gift, to), now_ms)
        else:  # whoever was to have it is gone: go on, or leave to the journal what has not begun
            self._loans.closed = self._dispatcher.closed = self._journal.takes_work
        if self._lingers_until_ms is not None and now_ms >= self._lingers_until_ms:
            self._lingers_until_ms = None
        if self._expects_heir_until_ms is not None and now_ms >= self._expects_heir_until_ms:
            self._expects_heir_until_ms = None
        owes = self._lingers_until_ms is not None or self._calls.owes_answers
        busy = owes or self._transfer.is_giving or self._takeover.is_busy or self._loans.is_busy
        busy = busy or self._shards.own.frozen or self._replicas.are_needed(self._roster)
        if now_ms < self._until_ms and (busy or (heir is None and self._can_go_on())):
            return
        if now_ms < self._until_ms + ASK_MS and self._rejoin.is_open:
            return
        self._replication.closed = self._transfer.closed = True
        lost = 0 if self._journal.keeps else self._inspection.orphaned()
        for log in self._shards:
            if _is_empty(log) and not self._journal.failed:  # else it may come back from a journal that lacks the end
                self._replication.retire(log)
            else:
                self._replication.flush(log, now_ms)
                self._replication.renew(log)  # whoever has a copy takes over
            # What still ends here is not known to others, and runs again. What the journal had may be another's by now:
            # in seed 7200242 a node left before it had met anybody, and became the owner of a queue that had another.
            log.frozen = log.frozen or bool(self._roster.others)
        self._rejoin.close()
        self._loans.starts.close()
        self._membership.leave()
        for asker in self._askers:
            self._outbox.answer(asker, Left(lost))
        self._askers = []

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
        if self._journal.keeps:
            return self._has_work() and not self._journal.takes_work
        others_leave = any(row.leaves for row in self._roster.peers)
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
