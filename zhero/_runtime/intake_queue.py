"""The callers' half of the intake: they number their records, and queue them for the engine and for the witness.

`_core/calls/intake.py` describes the protocol. The engine never waits for a caller, because a signal handler can
interrupt a caller and then wait for the engine. The two sides therefore share no lock: each field has one writer, and
the operations of a deque are atomic. This module does no I/O, so the simulator runs it too.
"""

from dataclasses import dataclass

from zhero._core.calls.intake import Admitted, Grant, Intake
from zhero._core.calls.witness import MESSAGE_MAX_COUNT
from zhero._model.schema.entries import Put
from zhero._model.schema.members import MemberInfo, ShardId
from zhero._model.schema.messages import Frame, IntakeAck, IntakeRecords

SILENCE_MS = 50
"""How long a caller waits for the witness before it repeats its call through the engine.

The engine replicates the jobs meanwhile, so a slow backup delays the call no longer than it delays that commit.
"""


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


@dataclass(slots=True, eq=False)
class _Use:
    """What the callers have queued under one grant.

    Attributes:
        position, serial: Those of the newest record.
        unconfirmed: None if the grant names no witness.
        waited_ms: The total time for which callers have waited for the disk or the witness.
    """

    grant: Grant
    position: int
    serial: int
    unconfirmed: UnconfirmedRecords | None
    count: int = 0
    size: int = 0
    waited_ms: int = 0


@dataclass(slots=True, eq=False)
class Queued:
    """A call whose jobs reach the shard in any case. Its caller still waits for the disk, and for the witness."""

    call: Admitted
    _use: _Use

    @property
    def unconfirmed(self) -> UnconfirmedRecords | None:
        """The records that the witness must store, or None if the grant names no witness."""
        return self._use.unconfirmed

    @property
    def is_confirmed(self) -> bool:
        """Whether the witness has stored the call's records, or the grant names none."""
        return (records := self._use.unconfirmed) is None or records.confirmed_position >= self.call.position

    def record_acceptance(self, now_ms: int) -> None:
        """Record that the caller's wait has ended."""
        self._use.waited_ms += now_ms - self.call.puts[0].at_ms  # If two threads collide, the estimate is a little low.


class IntakeQueue:
    """The end of an engine's intake at which callers add their jobs, in any thread."""

    def __init__(self, intake: Intake) -> None:
        self._intake = intake
        self._use: _Use | None = None

    def has_room(self, call: Admitted) -> bool:
        """Return whether the grant is still valid and has room for the jobs."""
        grant, use, count, size = call.grant, self._use, call.count, call.size
        if use is not None and use.grant is grant:
            count, size = count + use.count, size + use.size
        return grant is self._intake.grant and count <= grant.max_count and size <= grant.max_bytes

    def add(self, call: Admitted) -> Queued | None:
        """Number the records and queue them, if the grant still has room. Callers must take turns.

        After an exception, call `Intake.withdraw`.
        """
        if not self.has_room(call):
            return None
        grant, use = call.grant, self._use
        if use is None or use.grant is not grant:
            witness = grant.witness
            unconfirmed = None if witness is None else UnconfirmedRecords(witness, grant.shard_id, grant.position)
            use = self._use = _Use(grant, grant.position, grant.serial, unconfirmed)
        use.count += call.count
        use.size += call.size
        for put in call.puts:
            put.position = use.position = use.position + 1
        use.serial += len(call.puts)
        call.position, call.serial, call.waited_ms = use.position, use.serial, use.waited_ms
        grant.waiting.append(call)
        # The engine ends a grant before it empties the queue for the last time.
        if grant is not self._intake.grant and _take_back(call):
            return None
        if use.unconfirmed is not None:  # Only now, because the next grant reuses a position that was taken back.
            use.unconfirmed.add(call.puts)
        return Queued(call, use)


def _take_back(call: Admitted) -> bool:
    """Remove a call from the queue of its grant. Return False if the engine has taken the call already."""
    try:
        call.grant.waiting.remove(call)
    except ValueError:
        return False
    call.position = call.serial = 0
    return True
