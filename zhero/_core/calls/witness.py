"""The *witness*: a shard's only backup, which stores the records of the shard's intake (see `intake.py`).

A caller sends its records in `IntakeRecords`, and returns when the `IntakeAck` covers them. The witness needs no round
for that:

1. `Witness.check` returns the records that are new. The runtime appends them to an intake file of this node's journal.
2. `Witness.keep` puts them beside the replica, until their log entries arrive a few milliseconds later.
3. `Witness.reply` returns the ack.

If the replica stops following its primary first, it absorbs the records (see `Replica.absorb`). After a restart, it
absorbs those in the files. The witness stores only consecutive positions, so every copy has a prefix of the intake.
"""

from zhero._model.rules.validation import is_valid_entry, misbehavior_event
from zhero._model.schema.entries import Put
from zhero._model.schema.ids import NO_JOB
from zhero._model.schema.limits import NUMBER_MAX
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import Frame, IntakeAck, IntakeRecords
from zhero._model.schema.stored_as_jobs import stores_records

from ..dispatch.shard_moves import ShardMoves
from ..effects.buffer import EffectBuffer
from ..journal.writer import JournalWriter
from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from ..replication.backup import Replica, Replicas
from ..replication.roles import BackupRole
from ..replication.unreplicated import size_bytes
from ..shard.lineage import intake_log_id

RECORD_MAX_COUNT = 16
"""The maximum number of jobs in a witnessed record. A larger call shares its round, and would only travel twice."""
RECORD_MAX_BYTES = 16 * 1024
"""The maximum total size of the arguments and headers of those jobs."""
MESSAGE_MAX_COUNT = 64
"""The maximum number of records in one `IntakeRecords`."""
RESTORED_SERIAL = 1
"""The serial number that stands for all records of earlier processes."""


class Witness:
    """Decides which records this node stores for other primaries, and when their files are no longer needed.

    Attributes:
        is_enabled: Whether the runtime can store records as safely as it stores log entries.
        serial: The serial number of the latest write.
        passed_serial: The serial number up to which the records are in the journal writes that were requested.
        stored_serial: The serial number up to which the writes are no longer needed, because the journal has them.
    """

    def __init__(
        self, members: MemberList, replicas: Replicas, moves: ShardMoves, journal: JournalWriter, effects: EffectBuffer
    ) -> None:
        self._members = members
        self._replicas = replicas
        self._moves = moves
        self._journal = journal
        self._effects = effects
        self.is_enabled = False
        self.serial, self.passed_serial, self.stored_serial = RESTORED_SERIAL, 0, 0
        self._awaited: tuple[int, int] | None = None  # a serial number, and the journal's write that includes it

    def _replica_for(self, frame: Frame, shard_id: ShardId) -> Replica | None:
        """Return the replica of a shard, if this node may act as its witness for the sender of a frame."""
        members, replica = self._members, self._replicas.get(shard_id)
        # A replica without any entry would look damaged once it has jobs.
        if replica is None or replica.role is not BackupRole.FOLLOWING or not replica.last_index:
            return None
        if frame.sender != shard_id.primary or frame.to != members.local.incarnation or shard_id.name != "own":
            return None
        if frame.sender not in members.members or self._moves.resolve(shard_id) != shard_id:
            return None
        # A stopping node decides by its replicas whether its journal is outdated.
        is_able = self.is_enabled and members.shutdown.stage is Stage.RUNNING and not self._replicas.has_disk_fault
        return replica if is_able and not replica.has_absorbed else None

    def check(self, frame: Frame, message: IntakeRecords) -> list[Put]:
        """Return the records to store: those that follow the stored ones without a gap."""
        replica = self._replica_for(frame, message.shard_id)
        if replica is None or replica.witnessed.is_full:
            return []
        position, new = self._stored_position(message.shard_id, replica), list[Put]()
        for record in message.records:
            if record.position == position + len(new) + 1:
                new.append(record)
        log_id = intake_log_id(message.shard_id)
        if len(message.records) > MESSAGE_MAX_COUNT or not all(_is_valid(record, log_id) for record in new):
            self._effects.emit(misbehavior_event(frame.sender, message, ValueError("invalid record of the intake")))
            return []
        return new

    def _stored_position(self, shard_id: ShardId, replica: Replica) -> int:
        position = replica.witnessed.stored_position
        return position if self._replicas.has_journal else max(position, replica.intake_position(shard_id))

    def keep(self, shard_id: ShardId, records: list[Put]) -> None:
        """Keep the result of `check`, which the runtime has written with the serial number `serial + 1`."""
        replica = self._replicas.get(shard_id)
        assert replica is not None
        self.serial += 1
        known_position = replica.intake_position(shard_id)
        for record in records:
            if record.position > known_position:  # Otherwise its entry was faster.
                replica.witnessed.add(record, self.serial)
        replica.witnessed.stored_position = records[-1].position

    def reply(self, frame: Frame, message: IntakeRecords) -> Frame:
        """Return the reply to a frame with records."""
        replica = self._replica_for(frame, message.shard_id)
        position = 0 if replica is None else self._stored_position(message.shard_id, replica)
        return Frame(self._members.local.incarnation, frame.sender, [IntakeAck(message.shard_id, position)])

    def forget_files(self) -> None:
        """Record that the files are gone. A further record would follow a gap until the journal has caught up."""
        for _, replica in self._replicas:
            replica.witnessed.stored_position = 0

    def review(self) -> None:
        """Advance `passed_serial` and `stored_serial`. The journal must have been given all changes so far."""
        if self.stored_serial == self.serial or self._journal.is_stalled:
            return
        replicas = [replica for _, replica in self._replicas]
        # The journal keeps a replica as it was before its merge, and so possibly without the absorbed records.
        if not any(replica.role is BackupRole.IMPORTING for replica in replicas):
            needed = [replica.witnessed.first_serial for replica in replicas if replica.witnessed]
            self.passed_serial = min(needed, default=self.serial + 1) - 1
        # Nothing requests a sync for this, because the journal syncs by itself soon.
        requested_ticket, stored_ticket = self._journal.tickets
        serial, ticket = self._awaited = self._awaited or (self.passed_serial, requested_ticket)
        if ticket <= stored_ticket:
            self.stored_serial, self._awaited = serial, None


def _is_valid(record: Put, log_id: int) -> bool:
    """Return whether `Intake.prepare` could have made a record. A takeover must not fail because of one."""
    header = record.header
    return (
        record.log_id == log_id
        and 0 <= record.at_ms <= NUMBER_MAX
        and not (record.due_at_ms or record.more or record.is_series or record.mailbox.size or record.checkpoint)
        and not (header.key or header.unique or header.step or record.columns or stores_records(header.task))
        and 0 < len(record.jobs) <= RECORD_MAX_COUNT
        and all(job != NO_JOB and params for job, params in record.jobs)
        and size_bytes(record) <= RECORD_MAX_BYTES
        and is_valid_entry(record)
    )
