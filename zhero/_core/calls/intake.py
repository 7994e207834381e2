"""The *intake*, through which a caller in the node's own process accepts its jobs without the engine.

Such a job is *accepted locally*, and still starts only when it is committed:

1. The engine issues a `Grant`, which states the tasks and the room for which it would refuse no call.
2. The caller's thread queues the records of its call, appends them to a file of the journal, syncs it if a power
   failure could otherwise lose the job, and returns (see `_runtime/intake_queue.py`).
3. The engine appends the records to its own shard: in batches, and before it handles any call.

The grant names the shard's backup as its *witness*, and the caller waits until that member has stored the records too
(see `witness.py`). The grant ends before the shard gets another backup, whose snapshot thus has every record. If all
members keep their journals in one directory, the grant names no witness: its copy would be on the same disk, and any
member recovers the journal when the primary dies (see `_runtime/driver/adoption.py`).

Callers ask `Intake.admit`, append to the queue of their grant, and may end that grant. They change nothing else here.

An intake belongs to one log of the own shard, and ends before that shard changes its role. `journal/intake.py` explains
why a recovery neither loses nor repeats its jobs.

A call whose answer depends on earlier calls is never accepted locally, because a backup that takes the shard over must
give the right answer before the journal is recovered.
"""

from collections import deque
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from zhero._model.rules.merged_enqueues import carried_bytes, columns_for, depends_on_other_calls, split_by_delay
from zhero._model.rules.releases import Feature
from zhero._model.schema.entries import Put
from zhero._model.schema.limits import LARGE_BYTES, Limits, Profile
from zhero._model.schema.members import MemberInfo, ShardId
from zhero._model.schema.payloads import params_bytes
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.stored_as_jobs import WORKFLOW_TASK, stores_records
from zhero._model.schema.timestamps import deadline_after

from ..dispatch.waiters import Waiters
from ..effects.buffer import EffectBuffer
from ..journal.writer import JournalWriter
from ..membership.detector import FailureDetector
from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from ..replication.log import LocalShards, ShardLog
from ..replication.readiness import Readiness
from ..replication.roles import Role
from ..shard.batches import join_records, split_batch
from ..shard.intake_records import without_known_jobs
from ..shard.lineage import intake_log_id
from .admission import Admission, check_values
from .headers import JobHeaders
from .witness import RECORD_MAX_BYTES, RECORD_MAX_COUNT

CALL_MAX_BYTES = LARGE_BYTES
"""The maximum total size of the arguments and headers of a call that is accepted locally."""
RETRY_MS = 1_000
"""How long all calls go to the engine after the witness has refused a record, or has been silent."""
RESTORED_SERIAL = 1
"""The serial number that stands for all records of earlier processes."""


class _Terms(NamedTuple):
    """Where a job must be stored before it is accepted; see `Grant`."""

    witness: MemberInfo | None = None
    is_on_other_host: bool = False


@dataclass(slots=True, eq=False)
class Grant:
    """The engine's permission to accept jobs locally.

    Attributes:
        shard_id: The shard that receives the jobs.
        log_id: The id of the intake, which the jobs have as their origin.
        tasks: The tasks whose jobs need no coordination.
        position, serial: Those of the last record before this grant.
        witness: The member that must store the records too, if any.
        is_on_other_host: Whether the witness is on another host, so that the records need no sync.
        waiting: The calls whose jobs the shard does not have yet.
        max_count, max_bytes: The bounds of all jobs under this grant together. `Intake.review` moves them.
    """

    shard_id: ShardId
    log_id: int
    tasks: frozenset[str]
    headers: JobHeaders
    position: int
    serial: int
    witness: MemberInfo | None
    is_on_other_host: bool
    waiting: deque[Admitted] = field(default_factory=deque["Admitted"])
    max_count: int = 0
    max_bytes: int = 0


@dataclass(slots=True, eq=False)
class Admitted:
    """The jobs of one call that a grant allows, with their number and size.

    Attributes:
        position, serial: Those of the last record, or 0 unless the records are queued.
        waited_ms: The total time for which the earlier calls under the grant have waited for the disk or the witness.
    """

    grant: Grant
    puts: list[Put]
    count: int
    size: int
    position: int = 0
    serial: int = 0
    waited_ms: int = 0


@dataclass(eq=False, repr=False)
class Intake:
    """The queue between the callers and the own shard. Each record is a `Put` entry and has a serial number.

    Attributes:
        is_enabled: Whether the runtime can store records.
        waiting: The calls whose jobs the shard does not have yet.
        grant: None while every call must go to the engine.
        taken_serial: The serial number of the last record that the shard has received.
        stored_serial: The serial number up to which the records are no longer needed, because the journal has them.
    """

    _member_list: MemberList
    _detector: FailureDetector
    _shards: LocalShards
    _readiness: Readiness
    _waiters: Waiters
    _journal: JournalWriter
    _profile: Profile
    _limits: Limits
    _effects: EffectBuffer
    _admission: Admission

    def __post_init__(self) -> None:
        self.is_enabled = False
        self.grant: Grant | None = None
        self.waiting: deque[Admitted] = deque()
        self.stored_serial = 0
        self._shard_id: ShardId | None = None
        # What the shard has received: the last record, and the jobs of the current grant.
        self.taken_serial = self._taken_position = self._taken_count = self._taken_bytes = 0
        self._unstored: deque[tuple[ShardLog, int, int]] = deque()  # the log, an index, and the serial number up to it
        self._taken_index = 0  # of the last entry with records
        self._waited_ms = 0  # `Admitted.waited_ms` at the last read
        self._witness_at_ms = 0  # No grant names a witness before this time.

    # --- callers, in any thread ---------------------------------------------------------------------------------------

    def admit(self, call: Enqueue, now_ms: int) -> Admitted | None:
        """Return the records for a call, or None if the engine must handle the call."""
        grant = self.grant
        if grant is None or call.task not in grant.tasks or depends_on_other_calls(call):
            return None
        spec = grant.headers.specs[call.task]
        if call.function not in ("", spec.function) or check_values(call, spec, self._limits) is not None:
            return None
        if self._admission.check_release(call) is not None:
            return None
        count = len(call.jobs)
        size = params_bytes(call.jobs) + carried_bytes(call, count)
        # A repeated call must reach the shard that has its jobs.
        if size > CALL_MAX_BYTES or call.jobs[0][0] in self._admission.forwarded:
            return None
        if grant.witness is not None and not (_suits_witness(call) and size <= RECORD_MAX_BYTES):
            return None
        # After a stall, the members may have declared this node dead, and would not ask it for the job.
        if self._detector.pause_until(now_ms) >= self._profile.pause_ms:
            return None
        if (spared := self._admission.after_erasures(call, now_ms)) is None:
            return None
        puts: list[Put] = []
        for given in (spared,) if spared.merged is None else split_by_delay(spared):
            part = self._admission.due_times.align(given, now_ms)
            header = grant.headers.for_call(part, self._member_list.time.wall_ms(now_ms))
            due_at_ms = deadline_after(now_ms, part.delay_ms) if part.delay_ms else 0
            # A returning primary may bring an at-most-once job back much later, so its id is remembered.
            put = Put(header, part.jobs, now_ms, due_at_ms, header.once, False, grant.log_id)
            put.columns = columns_for(part)
            puts += [put] if put.columns is None else put.one_by_one()  # A record of the intake has one header.
        return Admitted(grant, puts, count, size)

    def withdraw(self) -> None:
        """End the grant. If a record could not be written, its caller must repeat the call through the engine."""
        self.grant = None

    def avoid_witness(self, now_ms: int) -> None:
        """End the grant, because its witness has not confirmed a call. Repeat that call through the engine."""
        self._witness_at_ms = now_ms + RETRY_MS
        self.withdraw()

    # --- the engine ---------------------------------------------------------------------------------------------------

    @property
    def is_shared(self) -> bool:
        """Whether the settings and the members allow local acceptance, although it may be interrupted now."""
        members = self._member_list
        directory_id = members.local.directory_id
        if any(member.directory_id != directory_id for member in members.others):
            return False
        return self.is_enabled and directory_id != 0 and not self._limits.wait_for_replica

    @property
    def passed_serial(self) -> int:
        """The serial number up to which the records are in the writes that the engine has requested."""
        return self.stored_serial if self._shards.own.unjournaled_entries else self.taken_serial

    def needs_review(self, call: Enqueue, now_ms: int) -> bool:
        """Return whether a call that was not accepted locally might be accepted after `review`."""
        if depends_on_other_calls(call):
            return False
        return (terms := self._terms(now_ms)) is not None and (terms.witness is None or _suits_witness(call))

    def take(self, now_ms: int) -> bool:
        """Append the waiting jobs to the own shard. Return whether no more can follow, because the grant has ended."""
        waiting, has_ended, calls = self.waiting, self.grant is None, list[Admitted]()
        try:
            while waiting:
                calls.append(waiting.popleft())
        except IndexError:  # A caller has taken its call back.
            pass
        if has_ended:
            self.waiting = deque()
        if calls:
            self._append(calls, now_ms)
        return has_ended

    def _append(self, calls: list[Admitted], now_ms: int) -> None:
        self.taken_serial, self._taken_position = calls[-1].serial, calls[-1].position
        self._taken_count += sum([call.count for call in calls])
        self._taken_bytes += sum([call.size for call in calls])
        log, limits = self._shards.own, self._limits
        puts = without_known_jobs([put for call in calls for put in call.puts], self._admission.known_ids)
        for put in join_records(puts, uses_columns=len(puts) > 1 and not self._member_list.lacking(Feature.COLUMNS)):
            size = params_bytes(put.jobs)
            batches = split_batch(put.jobs, size)
            entries = [replace(put, jobs=jobs, more=jobs is not batches[-1]) for jobs in batches[1:] and batches]
            delay_ms = put.due_at_ms and put.due_at_ms - deadline_after(put.at_ms, 0)
            self._admission.append(log, entries or [put], delay_ms)
            self._waiters.by_task[put.header.task]["enqueued"] += len(put.jobs)
            log.unreplicated.add(log.last_index, len(put.jobs), size)
            log.shard.queue.requested_replica_counts.add(
                limits.backups if put.header.backups is None else put.header.backups
            )
        self._unstored.append((log, log.last_index, self.taken_serial))
        self._taken_index = log.last_index
        if calls[-1].grant.is_on_other_host:  # If the witness goes, these jobs are only in unsynced files.
            log.require_durability()
        # The time of the last call counts at the next read, because it had not ended when the call was queued.
        waited_ms, self._waited_ms = (total_ms := calls[-1].waited_ms) - self._waited_ms, total_ms
        self._effects.pacing.record_intake(now_ms, len(calls), max(0, waited_ms))

    def restore(self, log: ShardLog, puts: list[Put]) -> None:
        """Append the jobs that only the intake of the previous process has to its recovered shard."""
        self.taken_serial = RESTORED_SERIAL
        if puts := without_known_jobs(puts, log.shard.known_jobs):
            log.append_recovered(puts, self._member_list.local.incarnation)
        self._unstored.append((log, log.last_index if puts else 0, RESTORED_SERIAL))
        self.update_stored()

    def update_stored(self) -> None:
        """Advance `stored_serial`."""
        while self._unstored:
            log, index, serial = self._unstored[0]
            has_moved = log is not self._shards.own
            stored_index = log.journaled_index if log.synced_index is None else log.synced_index
            if stored_index is not None and stored_index < index and not has_moved:
                return
            self.stored_serial = serial
            self._unstored.popleft()

    def review(self, now_ms: int, count: int = 0, size: int = 0) -> None:
        """Issue, renew or end the grant, and take the accepted jobs.

        Args:
            count: The number of jobs that the engine is about to admit itself.
            size: The size of those jobs.
        """
        self.update_stored()
        terms = self._terms(now_ms)
        if (grant := self.grant) is not None and (terms is None or not self._is_current(grant, terms)):
            self.withdraw()
        has_ended = self.take(now_ms)
        # A new grant waits until the journal has all earlier records, because some of them may be in no file.
        if terms is not None and has_ended and self.stored_serial < self.taken_serial:
            self._shards.own.require_sync()
        elif terms is not None and has_ended and self._is_ready(terms.witness):
            self._issue(terms)
        if (grant := self.grant) is not None:
            own = self._shards.own
            free_count, free_bytes = self._admission.room(own)
            max_count, max_bytes = own.unreplicated.room(own.commit_index(self._limits.backups))
            grant.max_count = self._taken_count + min(free_count - count, max_count)
            grant.max_bytes = self._taken_bytes + min(free_bytes - size, max_bytes)

    def _is_ready(self, witness: MemberInfo | None) -> bool:
        """Return whether the witness, if there is one, has the entries after which it can store the next record."""
        own = self._shards.own
        taken_index = self._taken_index if own.id == self._shard_id else 0
        return witness is None or own.backups[witness.incarnation].acked_index >= max(taken_index, 1)

    def _issue(self, terms: _Terms) -> None:
        own, members, witness = self._shards.own, self._member_list, terms.witness
        if own.id != self._shard_id:
            self._shard_id, self._taken_position, self._taken_index = own.id, 0, 0
        own.before_suspending, own.before_adding_backup = self._close, None if witness is None else self._close
        tasks, headers = self._granted_tasks(witness), JobHeaders(dict(members.specs), dict(members.signatures))
        grant = Grant(own.id, intake_log_id(own.id), tasks, headers, self._taken_position, self.taken_serial, *terms)
        self._taken_count = self._taken_bytes = self._waited_ms = 0
        self.waiting, self.grant = grant.waiting, grant

    def _close(self) -> None:
        self.withdraw()
        self.take(self._member_list.time.now_ms)

    def _granted_tasks(self, witness: MemberInfo | None) -> frozenset[str]:
        """Return the tasks whose jobs need no coordination. A witness suits only the tasks with one backup."""
        coordinated = self._shards.own.shard.queue.coordinated_tasks
        return frozenset(
            task
            for task, spec in self._member_list.specs.items()
            if not (spec.is_periodic or spec.unique or task in coordinated or task == WORKFLOW_TASK)
            if witness is None or (spec.backups in (None, 1) and not stores_records(task))
        )

    def _is_current(self, grant: Grant, terms: _Terms) -> bool:
        members = self._member_list
        if grant.witness is not terms.witness or grant.is_on_other_host is not terms.is_on_other_host:
            return False
        if not self._effects.pending_work.cluster:  # Tasks change only together with the cluster.
            return True
        has_same_tasks = (grant.headers.specs, grant.headers.signatures) == (members.specs, members.signatures)
        return has_same_tasks and grant.tasks == self._granted_tasks(terms.witness)

    def _terms(self, now_ms: int) -> _Terms | None:
        """Return the terms on which jobs may be accepted locally now, or None."""
        members, own = self._member_list, self._shards.own
        if not self._can_store():
            return None
        if self.is_shared:
            # Without any replica, the members would report the shard as lost before its journal is recovered.
            needs_replica = members.others and self._limits.backups
            return None if needs_replica and all(item.acked_index < 0 for item in own.backups.values()) else _Terms()
        # The copy of the witness must make a job as safe as a commit would.
        backup = own.only_backup(self._limits.backups) if own.has_chosen_backups else None
        if backup is None or (member := members.get(backup)) is None or member.is_leaving:
            return None
        if now_ms < self._witness_at_ms or members.lacking(Feature.WITNESSES):
            return None
        return _Terms(member.info, own.backups[backup].is_remote)

    def _can_store(self) -> bool:
        """Return whether the own shard and the journal can take records now."""
        members, own = self._member_list, self._shards.own
        if not (self.is_enabled and self._journal.is_enabled and not self._journal.failure):
            return False
        # A recovery finds the shard of an intake by its id.
        if own.role is not Role.SERVING or own.journaled_id != own.id:
            return False
        # A node that is stopping, or may have been declared dead, is about to lose the shard.
        return members.shutdown.stage is Stage.RUNNING and not self._readiness.why_not_accept


def _suits_witness(call: Enqueue) -> bool:
    # Unless the directory is shared, a delayed job belongs to the owner.
    return len(call.jobs) <= RECORD_MAX_COUNT and not call.delay_ms
