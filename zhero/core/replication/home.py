"""Copies: each shard is followed by other members, so that it survives its home.

The home chooses followers, the own shard's by rendezvous hash (a member on another host first), the delayed one's by
age: the next-oldest are the backups of the owner. A new one gets a snapshot and then every entry, over the link, in
order; so its copy is whole once the last piece has come, and a receipt for entry n stands for all up to n. A home sends
at most one message of entries per turn and follower; a follower one receipt.

A snapshot of many jobs is told piece by piece, one in each turn (`copy_on_write.py`), as the link has room for it; what
is decided meanwhile comes behind it, so new jobs wait for copies. So where much is remembered of jobs that have ended,
the snapshot is of the jobs alone, and the rest follows between the entries, each piece as it is by then; one is under
way at a time. A copy that has all of it is *complete*; of two that reach equally far it takes over.

Only a member that is dead or has left lowers the number of copies that are waited for. One that owes a receipt for
`SLOW_MS` gets a helper: the next in line follows too, and replaces it when its own copy is whole. One that holds more
than `FULL` percent of what it may is replaced, too, if another has room; if none has, the home takes no new jobs. One
that leaves says so with a receipt, and stays until others have what it has, or its home says that nobody else could.

What the followers do with it is in `backup.py`.

State: the followers of each shard (`shards.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ...errors import Bug
from ..jobs.copy_on_write import Snapshot
from ..jobs.snapshot import export_memory
from ..limits import FULL, LINK_FRAME_BYTES, ROOMY, Limits
from ..membership.majority import Majority
from ..membership.roster import Roster, Row
from ..schema.effects import Outbox
from ..schema.entries import Done, Entry, Imported, Lent, Put
from ..schema.facts import Degraded
from ..schema.messages import NO_COPY, Copied, Entries, Follow, Followers, Received, Unfollow
from ..schema.records import Chunk
from ..schema.values import Life, earliest, params_bytes
from .log import Follower, Loading, ShardLog, Shards

TELL_MS = 30_000
"""Copies that are missing for longer are worth a word: a deploy may leave one node alone until the next has started."""
SLOW_MS = 1_000
"""A follower that owes a receipt for longer gets a helper."""
PIECE_FACTOR = 8
"""Jobs wait for their copies while a snapshot is told, so its pieces are larger than others, by so much."""
ROOM_MS = 5
"""So often it is looked whether the link to a follower has room for the next one."""


class Replication:
    """Sees to it that what this node is home of has its copies."""

    def __init__(
        self,
        roster: Roster,
        shards: Shards,
        majority: Majority,
        limits: Limits,
        outbox: Outbox,
        has_room: Callable[[Life], bool],
        homeless: Callable[[], int] = lambda: 0,
    ) -> None:
        """`has_room`: whether more can be said to a member; `homeless`: how many jobs whose home is gone this node
        speaks for."""
        self._roster = roster
        self._majority = majority
        self._shards = shards
        self._limits = limits
        self._outbox = outbox
        self._has_room = has_room
        self._homeless = homeless
        self._told_degraded = 0
        self._degraded_since_ms: int | None = None
        self._chosen_at_ms = 0
        self.closed = False  # the node has left

    def on_received(self, sender: Life, message: Received, now_ms: int) -> None:
        if message.leaves and (row := self._roster.get(sender)) is not None:
            row.leaves = self._outbox.agenda.cluster = True
        log = self._shards.get(message.shard_id)
        follower = None if log is None else log.followers.get(sender)
        if log is not None and follower is not None and message.number == NO_COPY:
            del log.followers[sender]  # it has taken this home for gone, for a while
            self._outbox.agenda.cluster = True
            self._tell_followers(log)
            return
        if follower is not None:
            follower.owes_piece = False
        if log is None or follower is None or not follower.receipt < message.number <= log.shard.last:
            return
        was_whole = follower.receipt >= 0
        follower.receipt = message.number
        follower.waits_since_ms = 0 if message.number == log.shard.last else now_ms
        if not was_whole:
            self._tell_followers(log)

    def _tell_followers(self, log: ShardLog) -> None:
        whole = [life for life, it in log.followers.items() if it.receipt >= 0]
        for life in whole:
            self._outbox.post(life, Followers(log.id, whole, log.followers[life].is_spare))

    # --- choosing -------------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> bool:
        """Choose followers, hand entries on, let go on what has its copies.

        Returns:
            Whether anything went on.
        """
        went_on = False
        self._chosen_at_ms = now_ms
        if self.closed:
            return False
        for log in list(self._shards):
            if log.home != self._roster.mine.life:
                continue  # it is not known yet whose it is
            self._choose(log, now_ms)
            self.flush(log, now_ms)
            self._load(log, now_ms)
            self._tell_remembered(log)
            went_on = log.release() or went_on
        return went_on

    def _choose(self, log: ShardLog, now_ms: int) -> None:
        log.copies_chosen = set(log.shard.copies_asked)
        followers = log.followers
        gone = [life for life in followers if life not in self._roster]
        for life in gone:
            del followers[life]
        if gone:
            self._tell_followers(log)
        log.others_count = len(self._roster.peers)
        wanted = min(self._wanted(log), log.others_count)
        leaving = self._followers_with(log, _leaves)
        if leaving:
            self._replace_leavers(log, now_ms)
        full = self._to_replace(log, wanted)
        if len(followers) < wanted or full or self._is_slow(log, wanted, now_ms):
            for row in self._candidates(log):
                # Seed 7200238: one that leaves was to help where another was slow, and was let go, in each turn again.
                if len(followers) > wanted or (len(followers) == wanted and (row.lagging or row.leaves)):
                    break
                if row.life not in followers and not (full and row.full > ROOMY):
                    self._begin(log, row.life, now_ms)
                if len(followers) >= wanted and not full and not self._is_slow(log, wanted, now_ms):
                    break
        if len(followers) > wanted:
            self._let_go(log, wanted, now_ms)
        for life in leaving:
            self._release(log, life)

    def _wanted(self, log: ShardLog) -> int:
        return max([self._limits.backups, *log.shard.copies_asked])

    def _is_slow(self, log: ShardLog, wanted: int, now_ms: int) -> bool:
        """Whether one keeps its home waiting, and nobody helps yet."""
        if not 0 < len(log.followers) <= wanted:
            return False
        for follower in log.followers.values():
            if follower.waits_since_ms and now_ms - follower.waits_since_ms >= SLOW_MS:
                return True
        return False

    def _followers_with(self, log: ShardLog, what: Callable[[Row], bool]) -> list[Life]:
        """Followers of which that is so."""
        found: list[Life] = []
        for life in log.followers:  # asked with each enqueue
            row = self._roster.get(life)
            if row is not None and what(row):
                found.append(life)
        return found

    def _to_replace(self, log: ShardLog, wanted: int) -> bool:
        """Whether one is full, somebody else has room, and nobody helps yet."""
        if not 0 < len(log.followers) <= wanted or not self._followers_with(log, _is_full):
            return False
        return any(
            row.life not in log.followers and row.full <= ROOMY and not row.leaves for row in self._candidates(log)
        )

    def _replace_leavers(self, log: ShardLog, now_ms: int) -> None:
        """As many are to follow of those that stay as if they were all that there are."""
        staying = [row for row in self._candidates(log) if not row.leaves]
        missing = min(self._wanted(log), len(staying))
        missing -= sum(row.life in log.followers for row in staying)
        for row in staying:
            if missing > 0 and row.life not in log.followers and not row.lagging:
                self._begin(log, row.life, now_ms)
                missing -= 1

    def full_backup(self, log: ShardLog) -> str:
        """Name of one that is full and can't be replaced; empty: there is none."""
        full = self._followers_with(log, _is_full)
        if not full or len(log.followers) > min(self._wanted(log), log.others_count):
            return ""  # whoever is to replace it follows already
        return "" if self._to_replace(log, len(log.followers)) else self._roster.name_of(full[0])

    def has_unknown_backup(self, log: ShardLog) -> bool:
        """Whether a backup has joined so recently that its protocol version is not known yet."""
        rows = [self._roster.get(life) for life in log.followers]
        return any(row is not None and row.protocol is None for row in rows)

    def knows_all(self, log: ShardLog) -> bool:
        """Whether all who keep a copy know each kind of entry. Members of zhero 0.1.0 lack `Replaced` and `Saved`."""
        rows = [self._roster.get(life) for life in log.followers]
        return all(row is None or row.protocol for row in rows)

    def _let_go(self, log: ShardLog, wanted: int, now_ms: int) -> None:
        """More follow than have to: who leaves, is full or is furthest behind goes, once others have what it has."""
        followers = log.followers
        leaving, full = self._followers_with(log, _leaves), self._followers_with(log, _is_full)
        last = max(
            followers,
            key=lambda it: (it in leaving, it in full, -followers[it].receipt, followers[it].waits_since_ms),
        )
        up_to_date = sum(1 for life, it in followers.items() if life != last and it.receipt == log.last)
        is_spare = self._is_spare(log, last) if last in leaving else up_to_date >= wanted
        if is_spare and self._is_there(last, followers[last], now_ms):
            del followers[last]
            self._outbox.post(last, Unfollow(log.id))
            self._tell_followers(log)

    def _is_spare(self, log: ShardLog, leaver: Life) -> bool:
        """Whether those that stay have all that this one has, as many of them as are to."""
        receipt = max(0, log.followers[leaver].receipt)
        staying = [row.life for row in self._roster.peers if not row.leaves]
        here = [it for life in staying if (it := log.followers.get(life)) is not None]
        enough = sum(1 for it in here if it.receipt >= receipt and it.remembered is None and not it.owes_piece)
        return enough >= min(self._wanted(log), len(staying))

    def _release(self, log: ShardLog, leaver: Life) -> None:
        """Tell one that leaves when it need not wait any more, though it follows for as long as it is here."""
        follower = log.followers.get(leaver)
        if follower is not None and not follower.is_spare and self._is_spare(log, leaver):
            follower.is_spare = True
            self._tell_followers(log)

    def _is_there(self, life: Life, follower: Follower, now_ms: int) -> bool:
        """Whether it is only slow; one that may be on the other side of a split could take over from here."""
        row = self._roster.get(life)
        beats = row is not None and row.lagging and now_ms - row.heard_at_ms < SLOW_MS
        return beats or self._majority.answers_since(life, follower.waits_since_ms)

    def _candidates(self, log: ShardLog) -> list[Row]:
        rows = self._roster.peers
        if log.name == "delayed":
            return sorted(rows, key=lambda row: (row.leaves, row.full > FULL, row.lagging, row.joined, row.life))
        node, host = log.shard.home.node, _host(self._roster.mine)

        def rank(row: Row) -> tuple[bool, bool, bool, bool, bytes]:
            return (
                row.leaves,
                row.full > FULL,
                row.lagging,
                _host(row) == host,
                blake2b(node + row.life.node, digest_size=8).digest(),
            )

        return sorted(rows, key=rank)

    def _begin(self, log: ShardLog, to: Life, now_ms: int) -> None:
        self.flush(log, now_ms)
        follower = log.followers[to] = Follower(waits_since_ms=now_ms)
        self._outbox.post(to, Follow(log.id, log.last, now_ms))
        shard, piece_bytes = log.shard, self._limits.piece_bytes
        remembered = shard.memory.jobs()
        if len(remembered) > self._limits.at_once_count:
            follower.remembered, follower.owes_piece = export_memory(shard, remembered, piece_bytes), True
            remembered = []
        snapshot = Snapshot(shard, PIECE_FACTOR * piece_bytes, remembered)
        follower.loading = Loading(snapshot, snapshot.pieces(), now_ms)
        log.snapshots.append(snapshot)

    def _load(self, log: ShardLog, now_ms: int) -> None:
        """The next piece of its snapshot, to each follower that lacks some; all of them where there are few jobs."""
        for life, follower in list(log.followers.items()):
            it = follower.loading
            if it is not None and it.snapshot.is_void:
                self._begin(log, life, now_ms)
                it = log.followers[life].loading
            if it is not None and now_ms >= it.at_ms:
                self._load_one(log, life, log.followers[life], it, now_ms)
        log.snapshots = [it.loading.snapshot for it in log.followers.values() if it.loading is not None]

    def _load_one(self, log: ShardLog, life: Life, follower: Follower, it: Loading, now_ms: int) -> None:
        post, piece_bytes = self._outbox.post, PIECE_FACTOR * self._limits.piece_bytes
        if not self._has_room(life):
            it.at_ms = now_ms + ROOM_MS
            return
        for chunk in it.pieces:
            post(life, Copied(log.id, chunk, False), piece_bytes)
            if len(log.shard) > self._limits.at_once_count:
                it.at_ms, follower.waits_since_ms = now_ms + 1, now_ms
                return
        post(life, Copied(log.id, it.snapshot.plans, True, follower.remembered is not None))
        for message, size in it.entries:
            post(life, message, size)
        follower.loading = None

    def _tell_remembered(self, log: ShardLog) -> None:
        """The next piece of what is remembered of jobs that have ended, to each that has all before it."""
        for life, follower in log.followers.items():
            if follower.remembered is not None and not follower.owes_piece:
                chunk = next(follower.remembered, None)
                if chunk is None:
                    follower.remembered, chunk = None, Chunk()
                follower.owes_piece = follower.remembered is not None
                self._outbox.post(life, Copied(log.id, chunk, False, follower.owes_piece), self._limits.piece_bytes)

    # --- handing on -----------------------------------------------------------------------------------------------

    def flush(self, log: ShardLog, now_ms: int) -> None:
        """Say to its followers what has been decided."""
        log.seal()
        if not log.pending:
            return
        entries, log.pending = log.pending, []
        if not log.followers:
            return
        first = log.shard.last - len(entries) + 1
        part: list[Entry] = []
        size = 0
        for entry in entries:  # in messages of a bearable size
            its_size = _about_bytes(entry)
            if part and size + its_size > LINK_FRAME_BYTES:
                self._hand_on(log, Entries(log.id, first, part), size, now_ms)
                first, part, size = first + len(part), [], 0
            part.append(entry)
            size += its_size
        self._hand_on(log, Entries(log.id, first, part), size, now_ms)

    def _hand_on(self, log: ShardLog, message: Entries, size: int, now_ms: int) -> None:
        for life, follower in log.followers.items():
            if follower.loading is None:
                self._outbox.post(life, message, size)
            else:
                follower.loading.entries.append((message, size))
            follower.waits_since_ms = follower.waits_since_ms or now_ms

    def has_all(self, log: ShardLog, life: Life) -> bool:
        """Whether that member's copy is whole, so that it has all of the shard with the last entry."""
        it = log.followers.get(life)
        return it is not None and it.receipt >= 0 and it.remembered is None and not it.owes_piece

    def retire(self, log: ShardLog) -> None:
        """It has another home: no copies of it are needed any more."""
        for life in log.followers:
            self._outbox.post(life, Unfollow(log.id))
        log.followers.clear()
        log.snapshots.clear()
        log.seal()
        log.pending.clear()

    def renew(self, log: ShardLog) -> None:
        """Its home goes on under another life: all copies begin anew."""
        log.followers.clear()
        log.snapshots.clear()
        log.seal()
        log.pending.clear()

    # --- for people -----------------------------------------------------------------------------------------------

    def degraded(self) -> int:
        """Jobs that have fewer copies than was asked for. A node that has always been alone misses none."""
        if not self._roster.others and not self._roster.gone:
            return 0
        return sum(self._lacking(log) for log in self._shards) + self._homeless()

    def _lacking(self, log: ShardLog) -> int:
        lacking = self._limits.backups
        for follower in log.followers.values():
            lacking -= follower.receipt >= 0
        return len(log.shard) if lacking > 0 else 0

    def warn(self, now_ms: int) -> None:
        """Tell of copies that have been missing for long, once, and when there are enough again."""
        degraded = self.degraded()
        if bool(degraded) is bool(self._told_degraded):
            self._degraded_since_ms = None
        elif not degraded or (self._degraded_since_ms is not None and now_ms - self._degraded_since_ms >= TELL_MS):
            self._outbox.tell(Degraded(degraded))
            self._told_degraded, self._degraded_since_ms = degraded, None
        elif self._degraded_since_ms is None:
            self._degraded_since_ms = now_ms

    @property
    def is_steady(self) -> bool:
        """Whether who follows is chosen, has all, and nobody has to hear of it."""
        is_told = not self._told_degraded and self._degraded_since_ms is None
        return is_told and not self.closed and all(map(self._is_steady, self._shards))

    def _is_steady(self, log: ShardLog) -> bool:
        """Whether as many follow as are to, each has all, and none is to be replaced."""
        followers = log.followers
        if len(followers) != min(self._wanted(log), log.others_count) or log.home != self._roster.mine.life:
            return False
        if any(it.receipt < 0 or it.remembered is not None or it.owes_piece for it in followers.values()):
            return False
        lacks = bool(self._roster.others) and len(followers) < self._limits.backups
        return not (lacks or self._followers_with(log, _leaves) or self._followers_with(log, _is_full))

    def deadline_ms(self) -> int | None:
        """When a follower gets the next piece, or counts as slow, or missing copies are worth a word."""
        at_ms = None if self._degraded_since_ms is None else self._degraded_since_ms + TELL_MS
        for log in self._shards.logs:
            if self.closed or log.home != self._roster.mine.life:
                continue
            for follower in log.followers.values():
                if follower.waits_since_ms and follower.waits_since_ms + SLOW_MS > self._chosen_at_ms:
                    at_ms = earliest(at_ms, follower.waits_since_ms + SLOW_MS)
                if follower.loading is not None:
                    at_ms = earliest(at_ms, follower.loading.at_ms)
        return at_ms

    def check(self) -> None:
        """Raises:
        Bug: somebody follows who is not here, or has received what was not said.
        """
        for log in self._shards:
            for life, follower in log.followers.items():
                if life not in self._roster or follower.receipt > log.last:
                    raise Bug(f"{life} follows {log.id} up to {follower.receipt}, it has {log.last}")


def _is_full(row: Row) -> bool:
    """Whether it can hardly take any more."""
    return row.full > FULL


def _leaves(row: Row) -> bool:
    return row.leaves


def _host(row: Row) -> str:
    return row.member.endpoint.rpartition(":")[0]


def _about_bytes(entry: Entry) -> int:
    if type(entry) is Put:
        return 150 + entry.header.carried_bytes + 25 * len(entry.jobs) + params_bytes(entry.jobs)
    if type(entry) is Lent:
        return 100 + 20 * len(entry.jobs)
    if type(entry) is Done:
        outcomes = entry.outcomes
        if len(set(map(id, outcomes))) == 1:  # it is said once, and that is so most of the time
            return 50 + 20 * len(outcomes) + len(outcomes[0].result)
        return 50 + sum([len(outcome.result) + 40 for outcome in outcomes])
    if isinstance(entry, Imported):
        return LINK_FRAME_BYTES // 2
    jobs = getattr(entry, "jobs", ())
    return 100 + 20 * len(jobs)
