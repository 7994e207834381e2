"""The primary's side of replication: choosing backups, and sending them snapshots and log entries.

A new backup receives a snapshot and then every entry, in order, over a reliable link. Its replica is *in sync* once the
last snapshot chunk has arrived, and its ack for an entry covers all earlier entries. Entries are batched per loop
iteration, and so are acks.

The number of replicas that a commit needs falls only when a member dies or leaves. A backup that is slow, almost full
or leaving is replaced: the primary first adds another backup, and removes the old one when the new one has caught up.
If a full backup cannot be replaced, the primary accepts no new jobs.

`backup.py` implements the other side.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ...errors import Bug
from ..jobs.copy_on_write import Snapshot
from ..jobs.snapshot import export_results
from ..limits import FULL_PERCENT, LINK_FRAME_BYTES, SPARE_CAPACITY_PERCENT, Limits
from ..membership.majority import Majority
from ..membership.roster import Member, MemberList
from ..schema.effects import Outbox
from ..schema.entries import Assigned, Done, Entry, Imported, Put
from ..schema.facts import Degraded
from ..schema.messages import (
    NO_REPLICA,
    AppendEntries,
    BackupList,
    DropReplica,
    ReplicaAck,
    SnapshotChunk,
    StartReplica,
)
from ..schema.records import Chunk
from ..schema.values import Incarnation, earliest, params_bytes
from .log import Follower, Loading, ShardLog, Shards

TELL_MS = 30_000
"""Time for which jobs must be under-replicated before that is reported.

A rolling deploy may briefly leave one node alone, which needs no warning.
"""
SLOW_MS = 1_000
"""Time without an expected ack after which the primary adds another backup."""
PIECE_FACTOR = 8
"""Size of a snapshot chunk relative to other chunks. It is larger because new jobs wait during a snapshot."""
ROOM_MS = 5
"""Interval at which the primary checks whether the link to a backup can take the next snapshot chunk."""


class Replication:
    """The component that keeps each of this node's shards replicated on enough backups.

    Args:
        link_has_capacity: Returns whether the link to a member can take more messages.
        orphaned_count: Returns the number of jobs without a live primary for which this node is responsible.
    """

    def __init__(
        self,
        roster: MemberList,
        shards: Shards,
        majority: Majority,
        limits: Limits,
        outbox: Outbox,
        has_room: Callable[[Incarnation], bool],
        homeless: Callable[[], int] = lambda: 0,
    ) -> None:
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
        self.closed = False  # if true, this node has left the cluster

    def on_received(self, sender: Incarnation, message: ReplicaAck, now_ms: int) -> None:
        """Record how far a backup has replicated a shard, or that it has dropped its replica."""
        if message.is_leaving and (row := self._roster.get(sender)) is not None:
            row.is_leaving = self._outbox.pending_work.cluster = True
        log = self._shards.get(message.shard_id)
        follower = None if log is None else log.followers.get(sender)
        if log is not None and follower is not None and message.last_index == NO_REPLICA:
            # the backup has dropped its replica, for example while it considered this node dead
            del log.followers[sender]
            self._outbox.pending_work.cluster = True
            self._tell_followers(log)
            return
        if follower is not None:
            follower.owes_piece = False
        if log is None or follower is None or not follower.receipt < message.last_index <= log.shard.last_index:
            return
        was_whole = follower.receipt >= 0
        follower.receipt = message.last_index
        follower.waits_since_ms = 0 if message.last_index == log.shard.last_index else now_ms
        if not was_whole:
            self._tell_followers(log)

    def _tell_followers(self, log: ShardLog) -> None:
        whole = [life for life, it in log.followers.items() if it.receipt >= 0]
        for life in whole:
            self._outbox.send_reliable(life, BackupList(log.id, whole, log.followers[life].is_spare))

    # --- choosing backups ---------------------------------------------------------------------------------------------

    def settle(self, now_ms: int) -> bool:
        """Choose backups, send snapshots and entries, and release the work that is committed.

        Returns:
            Whether any work was released.
        """
        went_on = False
        self._chosen_at_ms = now_ms
        if self.closed:
            return False
        for log in list(self._shards):
            if log.home != self._roster.local.incarnation:
                continue  # after a restart or a rejoin, this node may no longer be the primary
            self._choose(log, now_ms)
            self.flush(log, now_ms)
            self._load(log, now_ms)
            self._tell_remembered(log)
            went_on = log.release() or went_on
        return went_on

    def _choose(self, log: ShardLog, now_ms: int) -> None:
        log.copies_chosen = set(log.shard.requested_replica_counts)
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
                # Never add a leaving member to help a slow backup: it would be removed and added again in every loop
                # iteration (seed 7200238).
                if len(followers) > wanted or (len(followers) == wanted and (row.is_lagging or row.is_leaving)):
                    break
                if row.incarnation not in followers and not (full and row.full_percent > SPARE_CAPACITY_PERCENT):
                    self._begin(log, row.incarnation, now_ms)
                if len(followers) >= wanted and not full and not self._is_slow(log, wanted, now_ms):
                    break
        if len(followers) > wanted:
            self._let_go(log, wanted, now_ms)
        for life in leaving:
            self._release(log, life)

    def _wanted(self, log: ShardLog) -> int:
        return max([self._limits.backups, *log.shard.requested_replica_counts])

    def _is_slow(self, log: ShardLog, wanted: int, now_ms: int) -> bool:
        """Return whether a backup is late with an ack and no extra backup has been added yet."""
        if not 0 < len(log.followers) <= wanted:
            return False
        for follower in log.followers.values():
            if follower.waits_since_ms and now_ms - follower.waits_since_ms >= SLOW_MS:
                return True
        return False

    def _followers_with(self, log: ShardLog, what: Callable[[Member], bool]) -> list[Incarnation]:
        """Return the backups of a shard whose member satisfies `predicate`."""
        found: list[Incarnation] = []
        for life in log.followers:  # a plain loop, because this runs for every enqueue
            row = self._roster.get(life)
            if row is not None and what(row):
                found.append(life)
        return found

    def _to_replace(self, log: ShardLog, wanted: int) -> bool:
        """Return whether a backup is full, another member has space, and no extra backup has been added yet."""
        if not 0 < len(log.followers) <= wanted or not self._followers_with(log, _is_full):
            return False
        return any(
            row.incarnation not in log.followers and row.full_percent <= SPARE_CAPACITY_PERCENT and not row.is_leaving
            for row in self._candidates(log)
        )

    def _replace_leavers(self, log: ShardLog, now_ms: int) -> None:
        """Add backups until the shard has enough of them among the members that are not leaving."""
        staying = [row for row in self._candidates(log) if not row.is_leaving]
        missing = min(self._wanted(log), len(staying))
        missing -= sum(row.incarnation in log.followers for row in staying)
        for row in staying:
            if missing > 0 and row.incarnation not in log.followers and not row.is_lagging:
                self._begin(log, row.incarnation, now_ms)
                missing -= 1

    def full_backup(self, log: ShardLog) -> str:
        """Return the name of a backup that is full and cannot be replaced, or an empty string."""
        full = self._followers_with(log, _is_full)
        if not full or len(log.followers) > min(self._wanted(log), log.others_count):
            return ""  # a replacement has already been added
        return "" if self._to_replace(log, len(log.followers)) else self._roster.name_of(full[0])

    def has_unknown_backup(self, log: ShardLog) -> bool:
        """Whether a backup has joined so recently that its protocol version is not known yet."""
        rows = [self._roster.get(life) for life in log.followers]
        return any(row is not None and row.protocol is None for row in rows)

    def knows_all(self, log: ShardLog) -> bool:
        """Return whether all backups support every entry type. zhero 0.1.0 lacks `Replaced` and `CheckpointSaved`."""
        rows = [self._roster.get(life) for life in log.followers]
        return all(row is None or row.protocol for row in rows)

    def _let_go(self, log: ShardLog, wanted: int, now_ms: int) -> None:
        """Remove one surplus backup once the others have caught up. Prefer one that is leaving, full or behind."""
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
            self._outbox.send_reliable(last, DropReplica(log.id))
            self._tell_followers(log)

    def _is_spare(self, log: ShardLog, leaver: Incarnation) -> bool:
        """Return whether enough of the backups that are staying have everything that `leaving_member` has."""
        receipt = max(0, log.followers[leaver].receipt)
        staying = [row.incarnation for row in self._roster.peers if not row.is_leaving]
        here = [it for life in staying if (it := log.followers.get(life)) is not None]
        enough = sum(1 for it in here if it.receipt >= receipt and it.remembered is None and not it.owes_piece)
        return enough >= min(self._wanted(log), len(staying))

    def _release(self, log: ShardLog, leaver: Incarnation) -> None:
        """Notify a leaving backup once it is no longer needed. It keeps receiving entries until it has left."""
        follower = log.followers.get(leaver)
        if follower is not None and not follower.is_spare and self._is_spare(log, leaver):
            follower.is_spare = True
            self._tell_followers(log)

    def _is_there(self, life: Incarnation, follower: Follower, now_ms: int) -> bool:
        """Return whether a backup is merely slow, and not possibly behind a network partition.

        An unreachable backup must not be removed, because it could take over the shard from its replica.
        """
        row = self._roster.get(life)
        beats = row is not None and row.is_lagging and now_ms - row.last_seen_at_ms < SLOW_MS
        return beats or self._majority.has_replied_since(life, follower.waits_since_ms)

    def _candidates(self, log: ShardLog) -> list[Member]:
        """Return the peers in order of preference as backups of a shard.

        The delayed shard prefers the oldest members, which are the next owners. A node's own shard prefers other hosts,
        and then uses rendezvous hashing.
        """
        rows = self._roster.peers
        if log.name == "delayed":
            return sorted(
                rows,
                key=lambda row: (
                    row.is_leaving,
                    row.full_percent > FULL_PERCENT,
                    row.is_lagging,
                    row.join_number,
                    row.incarnation,
                ),
            )
        node, host = log.shard.primary.node, _host(self._roster.local)

        def rank(row: Member) -> tuple[bool, bool, bool, bool, bytes]:
            return (
                row.is_leaving,
                row.full_percent > FULL_PERCENT,
                row.is_lagging,
                _host(row) == host,
                blake2b(node + row.incarnation.node, digest_size=8).digest(),
            )

        return sorted(rows, key=rank)

    def _begin(self, log: ShardLog, to: Incarnation, now_ms: int) -> None:
        self.flush(log, now_ms)
        follower = log.followers[to] = Follower(waits_since_ms=now_ms)
        self._outbox.send_reliable(to, StartReplica(log.id, log.last, now_ms))
        shard, piece_bytes = log.shard, self._limits.chunk_bytes
        remembered = shard.results.jobs()
        # New jobs wait until the snapshot is complete. If there are many stored results, leave them out of it and send
        # them later, between entries.
        if len(remembered) > self._limits.at_once_count:
            follower.remembered, follower.owes_piece = export_results(shard, remembered, piece_bytes), True
            remembered = []
        snapshot = Snapshot(shard, PIECE_FACTOR * piece_bytes, remembered)
        follower.loading = Loading(snapshot, snapshot.chunks(), now_ms)
        log.snapshots.append(snapshot)

    def _load(self, log: ShardLog, now_ms: int) -> None:
        """Send the next snapshot chunk to each backup that needs one. A small shard is sent all at once."""
        for life, follower in list(log.followers.items()):
            it = follower.loading
            if it is not None and it.snapshot.is_invalid:
                self._begin(log, life, now_ms)
                it = log.followers[life].loading
            if it is not None and now_ms >= it.at_ms:
                self._load_one(log, life, log.followers[life], it, now_ms)
        log.snapshots = [it.loading.snapshot for it in log.followers.values() if it.loading is not None]

    def _load_one(self, log: ShardLog, life: Incarnation, follower: Follower, it: Loading, now_ms: int) -> None:
        post, piece_bytes = self._outbox.send_reliable, PIECE_FACTOR * self._limits.chunk_bytes
        if not self._has_room(life):
            it.at_ms = now_ms + ROOM_MS
            return
        for chunk in it.pieces:
            post(life, SnapshotChunk(log.id, chunk, False), piece_bytes)
            if len(log.shard) > self._limits.at_once_count:
                it.at_ms, follower.waits_since_ms = now_ms + 1, now_ms
                return
        post(life, SnapshotChunk(log.id, it.snapshot.schedules_chunk, True, follower.remembered is not None))
        for message, size in it.entries:
            post(life, message, size)
        follower.loading = None

    def _tell_remembered(self, log: ShardLog) -> None:
        """Send the next chunk of stored results to each backup that has acknowledged the previous one."""
        for life, follower in log.followers.items():
            if follower.remembered is not None and not follower.owes_piece:
                chunk = next(follower.remembered, None)
                if chunk is None:
                    follower.remembered, chunk = None, Chunk()
                follower.owes_piece = follower.remembered is not None
                self._outbox.send_reliable(
                    life, SnapshotChunk(log.id, chunk, False, follower.owes_piece), self._limits.chunk_bytes
                )

    # --- sending entries ----------------------------------------------------------------------------------------------

    def flush(self, log: ShardLog, now_ms: int) -> None:
        """Send the unsent entries of a shard to its backups."""
        log.seal()
        if not log.pending:
            return
        entries, log.pending = log.pending, []
        if not log.followers:
            return
        first = log.shard.last_index - len(entries) + 1
        part: list[Entry] = []
        size = 0
        for entry in entries:  # split the entries into messages that fit into a frame
            its_size = _about_bytes(entry)
            if part and size + its_size > LINK_FRAME_BYTES:
                self._hand_on(log, AppendEntries(log.id, first, part), size, now_ms)
                first, part, size = first + len(part), [], 0
            part.append(entry)
            size += its_size
        self._hand_on(log, AppendEntries(log.id, first, part), size, now_ms)

    def _hand_on(self, log: ShardLog, message: AppendEntries, size: int, now_ms: int) -> None:
        for life, follower in log.followers.items():
            if follower.loading is None:
                self._outbox.send_reliable(life, message, size)
            else:
                follower.loading.entries.append((message, size))
            follower.waits_since_ms = follower.waits_since_ms or now_ms

    def has_all(self, log: ShardLog, life: Incarnation) -> bool:
        """Return whether a member is an in-sync backup of the shard and has all its stored results."""
        it = log.followers.get(life)
        return it is not None and it.receipt >= 0 and it.remembered is None and not it.owes_piece

    def retire(self, log: ShardLog) -> None:
        """Stop replicating a shard that has moved to another primary, and ask its backups to drop their replicas."""
        for life in log.followers:
            self._outbox.send_reliable(life, DropReplica(log.id))
        log.followers.clear()
        log.snapshots.clear()
        log.seal()
        log.pending.clear()

    def renew(self, log: ShardLog) -> None:
        """Forget the backups of a shard after this node has rejoined, so that replication starts from new snapshots."""
        log.followers.clear()
        log.snapshots.clear()
        log.seal()
        log.pending.clear()

    # --- status -------------------------------------------------------------------------------------------------------

    def degraded(self) -> int:
        """Count the jobs with fewer replicas than configured. The count is 0 on a node that has always been alone."""
        if not self._roster.others and not self._roster.departed:
            return 0
        return sum(self._lacking(log) for log in self._shards) + self._homeless()

    def _lacking(self, log: ShardLog) -> int:
        lacking = self._limits.backups
        for follower in log.followers.values():
            lacking -= follower.receipt >= 0
        return len(log.shard) if lacking > 0 else 0

    def warn(self, now_ms: int) -> None:
        """Emit `Degraded` once when jobs have been under-replicated for a while, and again when that ends."""
        degraded = self.degraded()
        if bool(degraded) is bool(self._told_degraded):
            self._degraded_since_ms = None
        elif not degraded or (self._degraded_since_ms is not None and now_ms - self._degraded_since_ms >= TELL_MS):
            self._outbox.emit(Degraded(degraded))
            self._told_degraded, self._degraded_since_ms = degraded, None
        elif self._degraded_since_ms is None:
            self._degraded_since_ms = now_ms

    @property
    def is_steady(self) -> bool:
        """Whether every shard has all its backups in sync, and no `Degraded` event is pending or in effect."""
        is_told = not self._told_degraded and self._degraded_since_ms is None
        return is_told and not self.closed and all(map(self._is_steady, self._shards))

    def _is_steady(self, log: ShardLog) -> bool:
        """Return whether a shard has enough backups, all are complete, and none needs to be replaced."""
        followers = log.followers
        if len(followers) != min(self._wanted(log), log.others_count) or log.home != self._roster.local.incarnation:
            return False
        if any(it.receipt < 0 or it.remembered is not None or it.owes_piece for it in followers.values()):
            return False
        lacks = bool(self._roster.others) and len(followers) < self._limits.backups
        return not (lacks or self._followers_with(log, _leaves) or self._followers_with(log, _is_full))

    def deadline_ms(self) -> int | None:
        """Return when a snapshot chunk is due, a backup becomes slow or `Degraded` is due, whichever is first."""
        at_ms = None if self._degraded_since_ms is None else self._degraded_since_ms + TELL_MS
        for log in self._shards.logs:
            if self.closed or log.home != self._roster.local.incarnation:
                continue
            for follower in log.followers.values():
                if follower.waits_since_ms and follower.waits_since_ms + SLOW_MS > self._chosen_at_ms:
                    at_ms = earliest(at_ms, follower.waits_since_ms + SLOW_MS)
                if follower.loading is not None:
                    at_ms = earliest(at_ms, follower.loading.at_ms)
        return at_ms

    def check(self) -> None:
        """Check the state of the backups.

        Raises:
            Bug: A backup is not a member, or has acknowledged an entry that does not exist.
        """
        for log in self._shards:
            for life, follower in log.followers.items():
                if life not in self._roster or follower.receipt > log.last:
                    raise Bug(f"invalid backup {life} of {log.id}: acked={follower.receipt} last_index={log.last}")


def _is_full(row: Member) -> bool:
    """Return whether a member has almost reached its limit of stored jobs."""
    return row.full_percent > FULL_PERCENT


def _leaves(row: Member) -> bool:
    return row.is_leaving


def _host(row: Member) -> str:
    return row.info.endpoint.rpartition(":")[0]


def _about_bytes(entry: Entry) -> int:
    if type(entry) is Put:
        return 150 + entry.header.carried_bytes + 25 * len(entry.jobs) + params_bytes(entry.jobs)
    if type(entry) is Assigned:
        return 100 + 20 * len(entry.jobs)
    if type(entry) is Done:
        outcomes = entry.outcomes
        if len(set(map(id, outcomes))) == 1:  # the common case: one shared outcome, which is encoded once
            return 50 + 20 * len(outcomes) + len(outcomes[0].result)
        return 50 + sum([len(outcome.result) + 40 for outcome in outcomes])
    if isinstance(entry, Imported):
        return LINK_FRAME_BYTES // 2
    jobs = getattr(entry, "jobs", ())
    return 100 + 20 * len(jobs)
