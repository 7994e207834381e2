"""Replica placement: which members should be the backups of a shard.

The backups are chosen one at a time. `BackupRanking._rank` lists the criteria in order of importance. The most
important criterion for a healthy member is its distance from the other copies: another zone, and then another host. A
durable disk comes next. If no copy would be on a durable disk although a member has one, that member gets an additional
replica, so that neither goal is given up for the other. Among members that are equally safe, one that is not slow wins.

A backup that does not acknowledge an entry passes through two stages:

- It is *silent* after about `SILENT_MS`. Another member is preferred, but only one that is as far from the primary. A
  short delay therefore never puts all copies of a job into one failure domain.
- It is *stalled* after `STALLED_MS`. Any responsive member is preferred.

`primary.py` adds and removes backups until they match the choice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import IntEnum

from zhero._model.schema.ids import rendezvous_rank
from zhero._model.schema.limits import FULL_PERCENT, SPARE_CAPACITY_PERCENT, Limits
from zhero._model.schema.members import Incarnation, MemberState, ShardName
from zhero._system.lazy_dataclass import dataclass

from ..membership.member_list import Member, MemberList
from .log import ShardLog

SILENT_MS = 200
"""The shortest time without an acknowledgement after which a backup counts as silent."""
STALLED_MS = 1_000
"""The time without an acknowledgement after which a backup counts as stalled."""
SNAPSHOT_JOBS_PER_MS = 100
"""A backup of a large shard gets one more millisecond for this many jobs, because its replacement needs a snapshot."""
SNAPSHOT_BYTES_PER_MS = 100_000
"""Like `SNAPSHOT_JOBS_PER_MS`, for the size of the shard's arguments and results."""
SLOW_ACK_MEMORY_MS = 30_000
"""How long a slow acknowledgement extends the time after which its sender counts as silent."""
AVOID_MS = 5_000
"""How long a member that was removed as a stalled backup is not chosen again, unless there is no alternative."""


class Closeness(IntEnum):
    """What two members have in common, from the least likely to fail together to the most likely."""

    APART = 0
    SAME_ADDRESS = 1  # The members have declared different zones, for example behind one proxy.
    SAME_ZONE = 2
    SAME_HOST = 3


def closeness(first: Member, second: Member) -> Closeness:
    """Return how likely two members are to fail together. Without both zones, only the hosts are compared."""
    is_same_host = first.info.host == second.info.host
    zone, other_zone = first.info.zone, second.info.zone
    if zone and other_zone and zone != other_zone:
        return Closeness.SAME_ADDRESS if is_same_host else Closeness.APART
    if is_same_host:
        return Closeness.SAME_HOST
    return Closeness.SAME_ZONE if zone and other_zone else Closeness.APART


def has_other_host(first: Member, second: Member) -> bool:
    """Return whether two members are known not to lose power together. Containers of one host differ in address."""
    pairs = (first.machine_id, second.machine_id), (first.info.zone, second.info.zone)
    return any(one and other and one != other for one, other in pairs)


@dataclass(slots=True)
class BackupChoice:
    """The members that should have a replica of a shard.

    Attributes:
        required: The backups whose acknowledgements commit an entry.
        durable: An additional backup with a durable disk, if neither the primary nor a required backup has one.
        silent: The current backups that are silent, but not stalled yet.
        stalled: The current backups that are stalled.
    """

    required: list[Member]
    durable: Member | None
    silent: list[Member]
    stalled: list[Member]

    @property
    def members(self) -> list[Member]:
        return self.required if self.durable is None else [*self.required, self.durable]


class BackupRanking:
    """The component that chooses the backups of this node's shards, and remembers which members were slow.

    Args:
        link_has_capacity: Returns whether the connection to a member has room for more messages.

    Attributes:
        review_at_ms: The next time at which an avoided member may be chosen again, or None.
    """

    def __init__(
        self, member_list: MemberList, limits: Limits, link_has_capacity: Callable[[Incarnation], bool]
    ) -> None:
        self._member_list = member_list
        self._limits = limits
        self._link_has_capacity = link_has_capacity
        self._slow_acks: dict[Incarnation, tuple[int, int]] = {}  # member -> the delay, and when to forget it
        self._avoided: dict[Incarnation, tuple[int, int]] = {}  # member -> since when, and until when
        # The members that have got a shard's replica in place of a full backup, each with the shard's job count then.
        self._relievers: dict[tuple[ShardName, Incarnation], int] = {}
        self.review_at_ms: int | None = None

    # --- slow members -------------------------------------------------------------------------------------------------

    def record_slow_ack(self, member: Incarnation, delay_ms: int, now_ms: int) -> None:
        """Allow a member more time from now on, so that a busy machine or a slow network does not cause snapshots."""
        previous_ms, until_ms = self._slow_acks.get(member, (0, 0))
        if delay_ms >= previous_ms or now_ms >= until_ms:
            self._slow_acks[member] = delay_ms, now_ms + SLOW_ACK_MEMORY_MS

    def avoid(self, member: Incarnation, now_ms: int) -> None:
        """Do not move a replica back to a stalled member until that member has had time to recover."""
        self.record_slow_ack(member, STALLED_MS, now_ms)
        self._avoided[member] = now_ms, now_ms + AVOID_MS
        self.expire(now_ms)

    def expire(self, now_ms: int) -> None:
        """Forget old slow acknowledgements, and stop avoiding the members that have recovered."""
        for incarnation, (_, until_ms) in list(self._slow_acks.items()):
            if now_ms >= until_ms:
                del self._slow_acks[incarnation]
        for incarnation, (since_ms, until_ms) in list(self._avoided.items()):
            if now_ms < until_ms:
                continue
            member = self._member_list.get(incarnation)
            if member is None or (member.last_seen_at_ms > since_ms and self._link_has_capacity(incarnation)):
                del self._avoided[incarnation]
            else:
                self._avoided[incarnation] = since_ms, now_ms + STALLED_MS
        self.review_at_ms = min([until_ms for _, until_ms in self._avoided.values()], default=None)

    def silence_ms(self, log: ShardLog, member: Incarnation) -> int:
        """Return the time without an acknowledgement after which a backup of the shard counts as silent."""
        if log.is_strict:  # A commit waits for every in-sync backup, so another backup would not speed it up.
            return STALLED_MS
        slow_ms, _ = self._slow_acks.get(member, (0, 0))
        snapshot_ms = log.shard.kept_count // SNAPSHOT_JOBS_PER_MS + log.shard.total_bytes // SNAPSHOT_BYTES_PER_MS
        return min(STALLED_MS, max(SILENT_MS + snapshot_ms, 2 * slow_ms))

    # --- choosing -----------------------------------------------------------------------------------------------------

    def choose(self, log: ShardLog, peers: list[Member], count: int, now_ms: int) -> BackupChoice:
        """Return the best `count` backups among `peers`. A current backup is kept unless another member is better."""
        choice = BackupChoice([], None, [], [])
        self._record_relievers(log)
        # Nothing waits for the backups of an unused shard. When many nodes start together, all of them are slow, and
        # further snapshots would only make them slower.
        is_unused = log.name == "own" and not (log.last_index or len(log.shard) or any(log.commit_waiters.values()))
        for incarnation, backup in () if is_unused else log.backups.items():
            waited_ms = now_ms - backup.ack_due_since_ms if backup.ack_due_since_ms else 0
            if waited_ms >= SILENT_MS and waited_ms >= self.silence_ms(log, incarnation):
                late = choice.stalled if waited_ms >= STALLED_MS else choice.silent
                late.append(self._member_list.members[incarnation])
        copies = [self._member_list.local]
        for _ in range(count):
            candidates = [member for member in peers if not any(member is other for other in copies)]
            copies.append(self._best(log, candidates, copies, choice))
        choice.required = copies[1:]
        if count and not any(member.info.durable_disk for member in copies):
            # A leaving member qualifies too: its journal is the last copy if all other nodes stop after it.
            durable = [member for member in peers if member.info.durable_disk and self._can_store(log, member, choice)]
            choice.durable = self._best(log, durable, copies, choice) if durable else None
        return choice

    def _has_full_backup(self, log: ShardLog) -> bool:
        members = self._member_list.members
        return any(members[key].full_percent > FULL_PERCENT for key in log.backups if key in members)

    def _record_relievers(self, log: ShardLog) -> None:
        """Remember each member that replaces a full backup, until the shard has shrunk to half."""
        count = log.shard.kept_count
        for member, backup in log.backups.items():
            if backup.acked_index < 0 and self._has_full_backup(log):
                self._relievers[log.name, member] = count
        for (name, member), count_then in list(self._relievers.items()):
            if member not in self._member_list or (name == log.name and 2 * count <= count_then):
                del self._relievers[name, member]

    def _can_store(self, log: ShardLog, member: Member, choice: BackupChoice) -> bool:
        return self.has_room(log, member) and not self._is_unresponsive(log, member, choice)

    def has_room(self, log: ShardLog, member: Member) -> bool:
        """Return whether a member can store a replica of the shard without being full."""
        if member.incarnation in log.backups:
            return member.full_percent <= FULL_PERCENT
        # The replica counts too, or else it could fill each member in turn and never stop moving. Members do not
        # publish their limits, so this assumes that they are equal.
        added_percent = max(
            100 * (log.shard.kept_count + self._arriving_count(log, member)) / self._limits.jobs_max,
            100 * log.shard.kept_bytes / self._limits.jobs_max_bytes,
        )
        return member.full_percent <= min(SPARE_CAPACITY_PERCENT, FULL_PERCENT - added_percent)

    def _arriving_count(self, log: ShardLog, candidate: Member) -> int:
        """Count the jobs of the smaller shards that may move to `candidate` from a full backup of this shard."""
        # All primaries see a full backup at the same time. Without an order, their replicas would move together.
        members, node = self._member_list.members, candidate.incarnation.node
        full = {key.node for key in log.backups if key in members and members[key].full_percent > FULL_PERCENT}
        if not full:
            return 0
        return sum(
            other.jobs
            for primary in members.values()
            for other in primary.shards
            if primary is not candidate and node not in other.backups and not full.isdisjoint(other.backups)
            if other.shard_id != log.id and (other.jobs, other.shard_id) < (log.shard.kept_count, log.id)
        )

    def _best(self, log: ShardLog, candidates: list[Member], copies: list[Member], choice: BackupChoice) -> Member:
        # A member cannot outrank a healthy backup that has the same placement. Most members are skipped in this way.
        taken = {
            _placement(member)
            for member in candidates
            if member.incarnation in log.backups and _is_healthy(member, choice)
        }
        candidates = [
            member for member in candidates if member.incarnation in log.backups or _placement(member) not in taken
        ]
        ranks = [self._rank(log, member, copies, choice) for member in candidates]
        best_rank = min(ranks)
        best = [member for member, rank in zip(candidates, ranks, strict=True) if rank == best_rank]
        if len(best) == 1:
            return best[0]
        if log.name == "delayed":  # The oldest members are next in line to become the owner.
            return min(best, key=lambda member: (member.join_number, member.incarnation))
        # Rendezvous hashing spreads the replicas of different primaries evenly.
        node = log.shard.primary.node
        return min(best, key=lambda member: rendezvous_rank(node, member.incarnation.node))

    def _rank(self, log: ShardLog, member: Member, copies: list[Member], choice: BackupChoice) -> tuple[int, ...]:
        """Return the sort key of a candidate, given the members that already have `copies`. Lower is better."""
        is_new = member.incarnation not in log.backups
        is_full = member.full_percent > FULL_PERCENT
        # An almost full member would soon have to be replaced itself, so it replaces only an unresponsive backup.
        lacks_room = is_new and len(log.backups) >= len(copies) and not self.has_room(log, member)
        # The estimate of `has_room` can be wrong, so each member replaces a full backup only once.
        would_be_full = lacks_room or (is_new and (log.name, member.incarnation) in self._relievers)
        if would_be_full and self._has_full_backup(log):
            is_full = True
        return (
            # A snapshot for a member that is leaving or full is wasted if the current backup is no worse.
            member.is_leaving * (1 + is_new),
            is_full * (1 + is_new),
            self._is_unresponsive(log, member, choice),
            lacks_room,
            closeness(member, copies[0]),
            _max_closeness(member, copies[1:]),
            any(member is other for other in choice.silent),
            # The neighbours of a silent backup have probably failed with it.
            _max_closeness(member, (*choice.silent, *choice.stalled)) if is_new else 0,
            not member.info.durable_disk,
            member.is_slow,
            is_new,
        )

    def _is_unresponsive(self, log: ShardLog, member: Member, choice: BackupChoice) -> bool:
        if member.incarnation in log.backups:
            return any(member is other for other in choice.stalled)
        if member.is_lagging or member.state is MemberState.SUSPECT or member.incarnation in self._avoided:
            return True
        return any(
            closeness(member, other) >= Closeness.SAME_ZONE > closeness(member, self._member_list.local)
            and member.last_seen_at_ms <= log.backups[other.incarnation].ack_due_since_ms
            for other in choice.stalled
        )

    def is_misplaced(self, log: ShardLog) -> bool:
        """Return whether all copies of a shard share a host or a zone, although a member is outside of it."""
        local, members = self._member_list.local, self._member_list.members
        in_sync = [members[key] for key, backup in log.backups.items() if backup.acked_index >= 0 and key in members]
        current = min([closeness(local, member) for member in in_sync], default=Closeness.APART)
        return current >= Closeness.SAME_ZONE and any(
            not member.is_leaving and closeness(local, member) < current for member in self._member_list.peers
        )


def _placement(member: Member) -> tuple[str, str, bool]:
    return member.info.host, member.info.zone, member.info.durable_disk


def _is_healthy(backup: Member, choice: BackupChoice) -> bool:
    is_late = any(backup is other for other in (*choice.silent, *choice.stalled))
    return not (is_late or backup.is_slow or backup.is_leaving or backup.full_percent > FULL_PERCENT)


def _max_closeness(member: Member, others: Iterable[Member]) -> Closeness:
    return max([closeness(member, other) for other in others], default=Closeness.APART)
