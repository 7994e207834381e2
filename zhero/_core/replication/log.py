"""The replicated log of a shard (`ShardLog`), and the shards that this node serves as primary (`LocalShards`).

When the primary appends an entry, the log numbers it and applies it to the shard immediately. The entry is *committed*
once the requested number of backups have acknowledged it. If the cluster is too small for that, all other members must
acknowledge it. If the node has a journal, the entry must also be in the journal. Until the commit, the entry's jobs are
not dispatched (`ShardLog.when_committed`).

A committed entry is *durable* once it would survive a power failure of this host: the journal is synced, or a backup on
another host has it. Whatever confirms a change or deletes another copy waits for that (`ShardLog.when_durable`), except
as `calls/intake.py` allows. Without `Limits.requests_syncs`, every committed entry counts as durable.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import field

from zhero._model.rules.codec import NO_CODEC
from zhero._model.rules.overrides import KeyOverrides
from zhero._model.rules.policies import Policies
from zhero._model.schema.entries import Entry, Imported, PrimaryRejoined, Put, Revived, ScheduleAdvanced, VersionedEntry
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import SUMMARY_BACKUPS_MAX_COUNT
from zhero._model.schema.members import NO_TERM, Incarnation, ShardId, ShardName, ShardSummary
from zhero._model.schema.messages import AppendEntries
from zhero._model.schema.records import Chunk
from zhero._model.schema.timestamps import Version, next_generation
from zhero._model.schema.values import RunReport
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ..shard import forgotten
from ..shard.copy_on_write import Snapshot
from ..shard.lineage import end_mark, log_id_of
from ..shard.paused import IsPaused
from ..shard.shard import Shard
from ..shard.watched import WatchedJobs
from .handed_off import HandedOffLogs
from .roles import Role, checked_transition
from .unreplicated import UnreplicatedJobs


@dataclass(slots=True)
class SnapshotTransfer:
    """A snapshot that is being sent to a backup, one chunk per loop iteration.

    Attributes:
        at_ms: The earliest time at which to send the next chunk.
        entries: The messages with the log entries that were appended since the snapshot began, each with its
            approximate size. These messages are sent after the last chunk.
    """

    snapshot: Snapshot
    chunks: Iterator[Chunk]
    at_ms: int
    entries: list[tuple[AppendEntries, int]] = field(default_factory=list[tuple[AppendEntries, int]])


@dataclass(slots=True)
class BackupState:
    """The primary's view of one backup of a shard.

    Attributes:
        acked_index: The index of the last acknowledged entry, or -1 if the replica is not in sync yet.
        ack_due_since_ms: The time since which the primary has been waiting for an ack, or 0 if it is not waiting.
        silence_ms: How long the primary waits for an ack before it prefers another member.
        standby_since_index: If the shard has enough better backups, the log's last index when that became true. The
            acks of such a *standby* backup commit nothing.
        is_near: Whether another working backup is further from the primary, in another zone or on another host. At
            least one such backup must acknowledge each entry.
        is_remote: Whether the backup stays in the cluster, and is known to be on another host.
        is_spare: Whether the backup is leaving and has been notified that it need not wait for a replacement.
        result_chunks: The stored results that remain to be sent, or None.
        awaits_chunk_ack: Whether the last chunk of stored results is still unacknowledged.
        transfer: The snapshot that is being sent, or None once all live jobs have been sent.
    """

    acked_index: int = -1
    ack_due_since_ms: int = 0
    silence_ms: int = 0
    standby_since_index: int | None = None
    is_near: bool = False
    is_remote: bool = False
    is_spare: bool = False
    result_chunks: Iterator[Chunk] | None = None
    awaits_chunk_ack: bool = False
    transfer: SnapshotTransfer | None = None
    introduced: set[Incarnation] = field(default_factory=set[Incarnation])  # the workers that the backup knows


class ShardLog:
    """A shard that this node serves as primary, together with the replication state of the shard's log.

    Attributes:
        role: Whether this node serves the shard, and otherwise why not. Change it only with `become`.
        buffered_reports: The job results that arrived while the shard was not served, as (worker, result) pairs. A
            result of None means that the worker returned the job without starting it.
        is_strict: Whether a log entry is committed only after every in-sync backup has acknowledged it. This is true if
            `partition="majority"` is set.
        is_gated: Whether the shard must start no job, because a member may have newer state (see `failover/gate.py`).
        is_outdated: Whether this node stopped gracefully while another node was about to continue the shard.
        merged_index: The index of the last entry of the latest merge.
        arriving: The position of the shards that are being merged in parts, as a map from log id to index.
        unanswered_logs: The logs that the shard has taken over from unreliable replicas, and for whose primaries the
            next clean survey must be recorded (see `failover/hold_rules.py`).
        on_append: A callback that receives each new log entry and its index.
        before_suspending: A callback that may append the last entries before this node stops serving the shard.
        before_adding_backup: A callback that may append the entries which a new replica must not lack.
    """

    __slots__ = (
        "_durable_due_index",
        "_log_id",
        "_sync_due_index",
        "arriving",
        "backups",
        "before_adding_backup",
        "before_suspending",
        "buffered_reports",
        "chosen_replica_counts",
        "commit_waiters",
        "export_snapshots",
        "has_chosen_backups",
        "has_remote_backup",
        "id",
        "is_gated",
        "is_outdated",
        "is_strict",
        "journaled_id",
        "journaled_index",
        "merged_index",
        "name",
        "on_append",
        "pack_output",
        "peer_count",
        "role",
        "shard",
        "snapshots",
        "synced_index",
        "syncing_index",
        "unanswered_logs",
        "unjournaled_entries",
        "unreplicated",
        "unsent_entries",
        "watched",
    )

    def __init__(self, shard: Shard, term: int = 1, role: Role = Role.SERVING) -> None:
        self.shard = shard
        self.role = role
        self.is_gated = self.is_outdated = False
        self.merged_index = 0
        self.arriving: dict[int, int] = {}
        self.unanswered_logs: set[int] = set()
        self.name: ShardName = shard.name
        self.id = ShardId(self.name, shard.primary, term)
        self._log_id = log_id_of(self.id)
        self.backups: dict[Incarnation, BackupState] = {}
        self.peer_count = 0  # number of members that could be backups
        self.has_chosen_backups = True  # false while a backup is silent, or is being added or replaced
        self.chosen_replica_counts: set[int] = set()  # the replica counts requested when backups were last chosen
        self.buffered_reports: dict[JobId, tuple[Incarnation, RunReport | None]] = {}
        # This ensures that one side of a network partition never starts a job that the other side has no record of.
        self.is_strict = shard.limits.majority
        self.unsent_entries: list[Entry] = []  # not yet sent to the backups
        self.snapshots: list[Snapshot] = []  # the snapshots that are being sent to backups
        self.export_snapshots: list[Snapshot] = []  # the snapshots that `zhero export` is reading
        # A log that `LocalShards` activates takes these two from the node's first log.
        self.watched = WatchedJobs()
        self.pack_output = NO_CODEC.pack_output
        self.on_append: Callable[[int, Entry], None] | None = None
        self.before_suspending: Callable[[], None] | None = None
        self.before_adding_backup: Callable[[], None] | None = None
        self.journaled_index: int | None = None  # index of the last entry in the journal; None without a journal
        self.journaled_id: ShardId | None = None  # the id under which the journal has stored the shard
        self.synced_index: int | None = None  # index of the last synced entry; None if the engine requests no syncs
        self.syncing_index = 0  # index of the last entry for which a sync was requested
        self.has_remote_backup = False  # whether the commit of an entry normally makes it durable too
        self._durable_due_index = self._sync_due_index = 0
        self.unjournaled_entries: list[Entry] = []  # not yet passed to the journal
        self.unreplicated = UnreplicatedJobs()
        # (replica count, whether the entry must be durable) -> (index, callback)
        self.commit_waiters: dict[tuple[int, bool], deque[tuple[int, Callable[[], None]]]] = {}
        shard.queue.waits_for_commit = True

    @property
    def primary(self) -> Incarnation:
        """The primary's incarnation, as it appears in the shard's id.

        After this node has rejoined the cluster, the id keeps the old incarnation until the node serves the shard
        again. In contrast, `shard.primary` changes immediately.
        """
        return self.id.primary

    @primary.setter
    def primary(self, primary: Incarnation) -> None:
        self.id = self.id._replace(primary=primary)
        self._log_id = log_id_of(self.id)

    @property
    def term(self) -> int:
        """The term number that is part of the shard's id.

        The term of the shard that holds the delayed jobs increases with each election. The term of a node's own shard
        increases each time that the node hands its jobs off to another member.
        """
        return self.id.term

    @term.setter
    def term(self, term: int) -> None:
        self.id = self.id._replace(term=term)
        self._log_id = log_id_of(self.id)

    @property
    def last_index(self) -> int:
        return self.shard.last_index

    @property
    def final_index(self) -> int:
        """The index of the last entry that belongs to the log with this id.

        After a restart, new entries can reuse the indexes of lost entries that a backup still has. They do not count.
        """
        shard = self.shard
        return shard.last_index if shard.primary == self.primary else shard.lineage.known.get(self._log_id, 0)

    @property
    def may_be_replicated(self) -> bool:
        """Whether a backup may store this log. The holds of its replica can end only if this node remembers the log."""
        return self.journaled_id == self.id or self.journaled_index is None

    def change_incarnation(self, incarnation: Incarnation, *, restarted: bool) -> None:
        """End the log with this id, because this node has restarted or rejoined."""
        if restarted and incarnation == self.shard.primary:  # `append_recovered` has ended it.
            return
        # These entries need no verified role, because they decide nothing about any job.
        final_index, role, self.role = self.final_index, self.role, Role.PREPARING
        self.append(PrimaryRejoined(incarnation, restarted))
        self.record_end(final_index)
        self.role = role

    def append_recovered(self, puts: list[Put], incarnation: Incarnation) -> None:
        """Add the jobs from the intake of the previous process. A later merge removes those that have finished."""
        self.change_incarnation(incarnation, restarted=True)  # A backup may have other entries with the next indexes.
        role, self.role = self.role, Role.PREPARING
        for put in puts:
            self.append(put)
        self.role = role

    def record_end(self, final_index: int) -> None:
        """Record how much of the current log the shard includes, before the shard gets a new id."""
        # Even an empty log counts. A backup may have entries that the journal has lost, and they are not forgotten.
        known = [(end_mark(self._log_id), final_index + 1), (self._log_id, final_index)]
        is_complete = self._log_id in self.shard.lineage.complete_logs(self._log_id)
        self.amend(Chunk(known_logs=known, complete_logs=[self._log_id] if is_complete else []))

    def branch_from(self, source: Shard, *, is_takeover: bool) -> None:
        """Give the next runs fencing tokens that differ from those of any other node that continues `source`."""
        if len(source) or source.dead or source.schedules:
            self.start_generation(source.epoch, is_takeover=is_takeover)

    def start_generation(self, after_epoch: int, *, is_takeover: bool) -> None:
        epoch = next_generation(max(self.shard.epoch, after_epoch), self._log_id, is_takeover=is_takeover)
        self.amend(Chunk(epoch=epoch))

    def amend(self, chunk: Chunk) -> None:
        """Add state that comes from no other shard."""
        chunk.forgotten_logs = forgotten.NOTHING
        self.append(Imported(self.id._replace(term=NO_TERM), chunk))

    def close_gate(self) -> None:
        """Start no job until the members have been asked about everything that the shard now contains."""
        self.is_gated = True
        self.record_merge()

    def record_merge(self) -> None:
        """Record that the entries so far contain a merge. Its sources are kept until it is durable."""
        self.merged_index = self._durable_due_index = self.last_index

    def become(self, role: Role) -> None:
        """Change this node's role for the shard. Raise `Bug` if the change is not legal."""
        if self.role is Role.SERVING and role is not Role.SERVING and self.before_suspending is not None:
            self.before_suspending()
        self.role = checked_transition(self.role, role, self.id)

    def append(self, entry: Entry) -> None:
        """Apply `entry` to the shard, and queue it for the backups and the journal.

        Raises:
            Bug: Another node may be the primary now, and would never learn of the entry.
        """
        if self.role is not Role.SERVING and self.role is not Role.PREPARING:
            raise Bug(f"cannot append {type(entry).__name__} to shard {self.id} in the role {self.role.value!r}")
        if (type(entry) is Put and not entry.position) or type(entry) is Revived or type(entry) is ScheduleAdvanced:
            entry.log_id, entry.index = self._log_id, self.shard.last_index + 1
        elif isinstance(entry, VersionedEntry):
            entry.position = Version(self.shard.epoch, self.shard.last_index + 1)
        for snapshot in self.snapshots:
            snapshot.preserve_before(entry)
        for snapshot in self.export_snapshots:
            snapshot.preserve_before(entry)
        self.shard.apply(entry)
        if self.watched.seen:
            self.watched.touch_jobs_of(entry)
            self.watched.touch(self.shard.steps.changed)  # The steps of a workflow are its progress.
        if self.peer_count or self.backups:
            self.unsent_entries.append(entry)
        if self.journaled_index is not None:
            self.unjournaled_entries.append(entry)
        if self.on_append is not None:
            self.on_append(self.shard.last_index, entry)

    def enable_journal(self) -> None:
        """Write all later log entries to the journal.

        An entry then counts as committed only when the journal has it.
        """
        self.journaled_index = self.syncing_index = self.shard.last_index
        self.synced_index = self.journaled_index if self.shard.limits.requests_syncs else None
        self.shard.queue.is_journaled = True

    def commit_index(self, replica_count: int) -> int:
        """Return the index of the last log entry that is stored in the journal and on `replica_count` backups.

        If the cluster has fewer than `replica_count` other members, the entry must be stored on all of those members.
        """
        needed = replica_count if replica_count < self.peer_count else self.peer_count
        journaled_index = self.journaled_index
        if needed <= 0:
            return self.shard.last_index if journaled_index is None else journaled_index
        acked_index = self._acked_index(needed)
        return acked_index if journaled_index is None or acked_index < journaled_index else journaled_index

    def durable_index(self, replica_count: int) -> int:
        """Return the index of the last entry that is committed and would survive a power failure of this host."""
        index, synced_index = self.commit_index(replica_count), self.synced_index
        if synced_index is None or synced_index >= index:
            return index
        return min(index, max([synced_index, *[it.acked_index for it in self.backups.values() if it.is_remote]]))

    def require_durability(self) -> None:
        """Have the journal sync all current entries, unless a backup on another host stores them and stays."""
        self._durable_due_index = self.shard.last_index

    def require_sync(self) -> None:
        """Have the journal sync all current entries now, even if another host will store them."""
        self._durable_due_index = self._sync_due_index = self.shard.last_index

    @property
    def needs_sync(self) -> bool:
        """Whether a sync must be requested. That includes entries which have relied on a backup that is now gone."""
        due_index = self._sync_due_index if self.has_remote_backup else self._durable_due_index
        return self.syncing_index < due_index and self.synced_index is not None

    def _acked_index(self, needed: int) -> int:
        """Return the index of the last entry that `needed` backups have acknowledged, or -1."""
        counted = [state for state in self.backups.values() if state.standby_since_index is None]
        if len(counted) < needed:
            return -1
        indexes = [
            sorted([state.acked_index for state in counted])[-needed],
            max([state.acked_index for state in counted if not state.is_near], default=-1),
        ]
        if self.is_strict:
            indexes += [state.acked_index for state in self.backups.values() if state.acked_index >= 0]
        return min(indexes)

    def only_backup(self, replica_count: int) -> Incarnation | None:
        """Return the shard's only backup if its acknowledgement is enough to commit a log entry, or else None.

        The primary may assign an uncommitted job to this backup, because the backup receives the job's entry first.
        """
        if len(self.backups) != 1 or min(replica_count, self.peer_count) != 1:
            return None
        ((incarnation, backup),) = self.backups.items()
        is_complete = backup.acked_index >= 0 and backup.result_chunks is None
        return incarnation if is_complete and not self.is_strict else None

    def when_committed(self, replica_count: int, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as all current log entries are committed on `replica_count` backups.

        If the entries are already committed, the call happens immediately. Otherwise `release_committed` makes the call
        later.
        """
        self._wait(replica_count, False, callback)

    def when_durable(self, replica_count: int, callback: Callable[[], None]) -> None:
        """Like `when_committed`, but also wait until the entries are durable."""
        self.require_durability()
        if not replica_count:  # Such a caller must not wait for a backup.
            self.require_sync()
        self._wait(replica_count, self.synced_index is not None, callback)

    def _index_for(self, replica_count: int, must_be_durable: bool) -> int:
        return self.durable_index(replica_count) if must_be_durable else self.commit_index(replica_count)

    def _wait(self, replica_count: int, must_be_durable: bool, callback: Callable[[], None]) -> None:
        waiters = self.commit_waiters.get((replica_count, must_be_durable))
        if not waiters and self._index_for(replica_count, must_be_durable) >= self.shard.last_index:
            callback()
            return
        if waiters is None:
            self.shard.queue.requested_replica_counts.add(replica_count)
            waiters = self.commit_waiters[replica_count, must_be_durable] = deque()
        waiters.append((self.shard.last_index, callback))

    def release_committed(self) -> bool:
        """Release the jobs and callbacks that were waiting for a commit, if their log entries are now committed.

        Return whether any job or callback was released.
        """
        queue = self.shard.queue
        has_progressed = bool(queue.uncommitted.queues) and queue.release_committed(self.commit_index)
        for rule in list(self.commit_waiters) if self.commit_waiters else ():
            commit_waiters, index = self.commit_waiters[rule], self._index_for(*rule)
            while commit_waiters and commit_waiters[0][0] <= index:
                commit_waiters.popleft()[1]()
                has_progressed = True
            if not commit_waiters:
                del self.commit_waiters[rule]
        return has_progressed

    def release_all(self) -> None:
        """Run all callbacks that are waiting for a commit. Call this after the shard has moved to another primary."""
        while commit_waiters := next(filter(None, self.commit_waiters.values()), None):  # A callback may add another.
            commit_waiters.popleft()[1]()


class LocalShards:
    """The shards that this node serves as primary.

    Every node has its own shard of jobs. The owner has a second shard, which holds the delayed jobs.

    Attributes:
        logs: The logs of these shards.
        handed_off: What this node remembers of its former shards.
    """

    __slots__ = (
        "_has_journal",
        "_key_overrides",
        "_on_import",
        "_pause",
        "delayed",
        "handed_off",
        "logs",
        "on_new",
        "own",
        "policies",
        "watched",
    )

    def __init__(self, own: ShardLog) -> None:
        self.own = own
        self.watched = own.watched
        self.delayed: ShardLog | None = None
        # A tuple is fast to iterate, and the logs are iterated many times per job.
        self.logs: tuple[ShardLog, ...] = (own,)
        self.handed_off = HandedOffLogs()
        self.on_new: Callable[[ShardLog], None] | None = None
        self._has_journal = False
        self._pause: tuple[IsPaused | None, Collection[str]] = (None, ())
        self.policies: Policies = {}
        self._key_overrides: KeyOverrides = {}
        self._on_import: Callable[[Chunk | None], None] | None = None

    def set_paused(
        self, is_paused: IsPaused | None, tasks: Collection[str], *, pauses_more: bool, resumes: bool
    ) -> None:
        """Call `JobQueue.set_paused` for the current shards, and later for future ones."""
        self._pause = is_paused, tasks
        for log in self:
            log.shard.queue.set_paused(is_paused, tasks, pauses_more=pauses_more, resumes=resumes)

    def set_policies(self, policies: Policies) -> None:
        """Set the policies of the tasks. They apply to current and future shards."""
        self.policies = policies
        for log in self:
            log.shard.queue.set_policies(policies)

    def set_key_overrides(self, overrides: KeyOverrides) -> None:
        """Set the mapping in which current and future shards look up the overrides of keys. It changes in place."""
        self._key_overrides = overrides
        for log in self:
            log.shard.queue.key_overrides = overrides

    def watch_imports(self, callback: Callable[[Chunk | None], None]) -> None:
        """Pass each chunk that a shard imports to `callback`, and None for a shard that was filled elsewhere."""
        self._on_import = callback
        for log in self:
            log.shard.on_import = callback

    def enable_journal(self) -> None:
        """Start journaling the entries of current and future shards."""
        self._has_journal = True
        for log in self:
            log.enable_journal()

    def __iter__(self) -> Iterator[ShardLog]:
        return iter(self.logs)

    def prepare(self, log: ShardLog) -> None:
        """Enable journaling for a new shard, if the node has a journal.

        Call this if the shard receives log entries before it is passed to `activate`.
        """
        log.shard.on_import = self._on_import
        if self._has_journal:
            log.enable_journal()

    def activate(self, log: ShardLog) -> ShardLog:
        """Start serving the shard `log` as its primary, and return `log`.

        `log` replaces the previous shard of the same kind: either this node's own shard or the shard of delayed jobs.
        """
        log.watched, log.pack_output = self.watched, self.own.pack_output
        if log.name == "own":
            self.own = log
        else:
            self.delayed = log
        self.logs = (self.own,) if self.delayed is None else (self.own, self.delayed)
        if log.shard.on_import is None and self._on_import is not None and not log.shard.is_blank:
            self._on_import(None)
        log.shard.on_import = self._on_import
        if log.journaled_index is None:
            self.prepare(log)
        log.shard.queue.key_overrides = self._key_overrides
        log.shard.queue.set_paused(*self._pause, pauses_more=True, resumes=True)
        log.shard.queue.set_policies(self.policies)
        if self.on_new is not None:
            self.on_new(log)
        return log

    def drop_delayed(self) -> None:
        """Remove the delayed shard from this node, because another member is now the owner."""
        self.delayed, self.logs = None, (self.own,)

    def get(self, shard_id: ShardId) -> ShardLog | None:
        """Return the log of a shard that this node serves as primary, or None.

        Unlike `get_active`, this method also returns a shard that is temporarily read-only during a failover.
        """
        for log in self.logs:
            if log.id == shard_id:
                return log
        return None

    def get_active(self, shard_id: ShardId) -> ShardLog | None:
        """Return the log of a shard if this node is the primary and is allowed to change the shard now.

        Otherwise return None.
        """
        for log in self.logs:
            if log.id == shard_id:
                return log if log.role is Role.SERVING else None
        return None

    def has_role(self, role: Role) -> bool:
        return self.own.role is role or (self.delayed is not None and self.delayed.role is role)

    def of_kind(self, name: ShardName) -> ShardLog | None:
        """Return this node's own shard or the delayed shard. Return None if the node has no delayed shard."""
        return self.own if name == "own" else self.delayed

    def find_job(self, job: JobId) -> ShardLog | None:
        """Return the log whose shard has `job` as a live job or a failed job, or None."""
        for log in self.logs:
            if job in log.shard.jobs:
                return log
        return None

    @property
    def has_queued(self) -> bool:
        """Whether jobs may be waiting for a worker slot or a permit."""
        return self.own.shard.queue.has_queued or (self.delayed is not None and self.delayed.shard.queue.has_queued)

    @property
    def needs_sync(self) -> bool:
        return self.own.needs_sync or (self.delayed is not None and self.delayed.needs_sync)

    @property
    def jobs_count(self) -> int:
        return len(self.own.shard.jobs) + (0 if self.delayed is None else len(self.delayed.shard.jobs))

    @property
    def kept_count(self) -> int:
        return self.own.shard.kept_count + (0 if self.delayed is None else self.delayed.shard.kept_count)

    @property
    def kept_bytes(self) -> int:
        return self.own.shard.kept_bytes + (0 if self.delayed is None else self.delayed.shard.kept_bytes)


def summarize(shards: LocalShards) -> tuple[ShardSummary, ...]:
    """Return a summary of each shard whose primary is this node."""
    return tuple(map(_summarize, shards.logs))


def _summarize(log: ShardLog) -> ShardSummary:
    jobs = log.shard.kept_count - log.shard.dynamic_schedules.inactive_count
    backups = [incarnation.node for incarnation, backup in log.backups.items() if backup.acked_index >= 0]
    return ShardSummary(log.id, jobs, tuple(backups[:SUMMARY_BACKUPS_MAX_COUNT]))
