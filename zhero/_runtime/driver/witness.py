"""Store the records that callers on other nodes send to this node as their witness (see `_core/calls/witness.py`)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zhero._core.calls.witness import Witness
from zhero._model.schema.entries import Put
from zhero._model.schema.members import ShardId
from zhero._model.schema.messages import Frame, IntakeRecords

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal


class WitnessStore:
    """The connection between the engine's witness and the journal's files. Use it only on the node's event loop."""

    def __init__(self, witness: Witness, journal: Journal | None) -> None:
        self._witness = witness
        self._journal = journal
        witness.is_enabled = journal is None or not journal.syncs_writes  # The ack of an entry would follow a sync.

    def handle(self, frame: Frame, message: IntakeRecords) -> Frame:
        """Store the new records of a frame, and return the reply."""
        witness = self._witness
        if (records := witness.check(frame, message)) and self._write(message.shard_id, records):
            witness.keep(message.shard_id, records)
        return witness.reply(frame, message)

    def _write(self, shard_id: ShardId, records: list[Put]) -> bool:
        if (journal := self._journal) is None:  # Such a node acknowledges entries from its memory too.
            return True
        if not (speed := journal.intake_speed).is_fast:
            return False
        started_at_s = speed.now_s()
        is_stored = journal.witnessed.append(shard_id, records, self._witness.serial + 1)
        speed.record(started_at_s)
        return is_stored

    @property
    def has_files(self) -> bool:
        return self._journal is not None and len(self._journal.witnessed) > 0

    def remove_stored(self) -> None:
        """Remove the files whose records the journal has."""
        if self._journal is not None:
            self._journal.witnessed.remove_stored(self._witness.stored_serial)

    def on_rewritten(self) -> None:
        """Continue in the journal's new directory, if it has one."""
        assert self._journal is not None
        if self._journal.reopen_witnessed():
            self._witness.forget_files()

    def close(self) -> None:
        """Store no more records. The journal closes the files after its last write."""
        self._witness.is_enabled = False
        if self._journal is not None:
            self._journal.witnessed.final_serial = self._witness.passed_serial
