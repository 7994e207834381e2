"""The callers' side of the exchange with a witness (see `witness.py`)."""

from zhero._model.schema.entries import Put
from zhero._model.schema.members import MemberInfo, ShardId
from zhero._model.schema.messages import Frame, IntakeAck, IntakeRecords

from .witness import MESSAGE_MAX_COUNT

SILENCE_MS = 50
"""How long a caller waits for the witness before it repeats its call through the engine.

The engine replicates the jobs meanwhile, so a slow backup delays the call no longer than it delays that commit.
"""
RETRY_MS = 1_000
"""How long all calls go to the engine after the witness has refused a record, or has been silent."""


class UnconfirmedRecords:
    """The records of one grant that the witness has not acknowledged. Any thread may use this object.

    Attributes:
        confirmed_position: The position up to which the witness has stored the intake.
    """

    __slots__ = ("_last_position", "_records", "_shard_id", "confirmed_position", "witness")

    def __init__(self, witness: MemberInfo, shard_id: ShardId, position: int) -> None:
        self.witness = witness
        self.confirmed_position = self._last_position = position
        self._shard_id = shard_id
        self._records: dict[int, Put] = {}  # by position

    def add(self, records: list[Put]) -> None:
        """Add the next records. Callers must take turns."""
        for record in records:
            self._records[record.position] = record
            self._last_position = record.position

    def request(self) -> tuple[Frame, int]:
        """Return a frame with the oldest unconfirmed records, and the position that the reply must confirm.

        The frame includes the records of earlier callers, because the witness stores no record after a gap.
        """
        last_position = self._last_position
        records = [record for record in self._records.copy().values() if record.position <= last_position]
        del records[MESSAGE_MAX_COUNT:]
        frame = Frame(self._shard_id.primary, self.witness.incarnation, [IntakeRecords(self._shard_id, records)])
        return frame, records[-1].position if records else last_position

    def handle_reply(self, frame: Frame) -> None:
        match frame.messages:
            case [IntakeAck(self._shard_id, position)] if frame.sender == self.witness.incarnation:
                position = min(position, self._last_position)
                # If two threads store their positions in the wrong order, the next reply corrects that.
                self.confirmed_position = max(self.confirmed_position, position)
                for confirmed in [key for key in self._records.copy() if key <= position]:
                    self._records.pop(confirmed, None)
            case _:
                pass
