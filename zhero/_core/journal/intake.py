"""The recovery of the jobs that callers have stored in the intake (see `calls/intake.py`).

An intake counts as a log of its own. Its records have consecutive positions, and a job's position is its origin (see
`shard/lineage.py`). Every copy of the shard therefore knows how much of the intake it includes:

- A recovery adds the records beyond the position of the stored shard, or of the stored replica on a witness.
- If the journal was behind, a backup may have had some of those jobs, and may have finished them. The merge with that
  copy removes them, like any other finished job.
"""

from zhero._model.schema.entries import Imported, Put
from zhero._model.schema.journal import JournalContents, StoredSegment

from ..shard.lineage import intake_log_id


def unread_records(contents: JournalContents, segment: StoredSegment) -> list[Put]:
    """Return the records that follow a stored shard without a gap.

    If no segment has the id of an intake, its shard has received all records and has then moved or changed its id.
    """
    if not (records := contents.intakes.get(segment.shard_id)):
        return []
    position, unread = _position(segment, intake_log_id(segment.shard_id)), list[Put]()
    for put in records:
        if put.position == position + len(unread) + 1:
            unread.append(put)
    return unread


def has_missing_records(contents: JournalContents) -> bool:
    """Return whether a record is missing that precedes another one, and that the stored shard needs."""
    return any(
        records[-1].position > _position(segment, records[-1].log_id) + len(unread_records(contents, segment))
        for segment in contents.segments
        if not segment.is_replica and (records := contents.intakes.get(segment.shard_id))
    )


def salvage_records(contents: JournalContents) -> None:
    """Move the records of a damaged journal into its segments, so that their jobs are merged or held like the rest."""
    intakes, contents.intakes = contents.intakes, {}
    for shard_id, records in intakes.items():
        position = max([_position(segment, intake_log_id(shard_id)) for segment in contents.segments], default=0)
        if unread := [put for put in records if put.position > position]:
            segment = next((segment for segment in contents.segments if segment.shard_id == shard_id), None)
            if segment is None:
                segment = StoredSegment(0, shard_id, False, 0, shard_id.primary, 1, 0)
                contents.segments.append(segment)
            segment.entries += unread


def _position(segment: StoredSegment, log_id: int) -> int:
    """Return the position up to which a stored shard includes the intake `log_id`."""
    chunks = [segment.contents, *[entry.chunk for entry in segment.entries if type(entry) is Imported]]
    positions = [index for chunk in chunks for known_id, index in chunk.known_logs if known_id == log_id]
    puts = [entry for entry in segment.entries if type(entry) is Put and entry.log_id == log_id and not entry.more]
    return max([0, *positions, *[put.position for put in puts]])
