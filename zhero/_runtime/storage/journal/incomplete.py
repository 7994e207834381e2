"""The conversion of a journal that zhero 0.5.0 or earlier has marked as incomplete.

Those releases could go on working while their disk was full. If such a node then stopped, it left an empty file as a
marker, which its next process moved into the metadata. The jobs of that journal may have finished or been cancelled.
Its shards therefore become outdated replicas, whose jobs are held unless a member has their newer state.
"""

from dataclasses import replace
from pathlib import Path

from zhero._core.journal.intake import unread_records
from zhero._model.schema.journal import AppendToSegment, JournalContents, JournalOp
from zhero._system.os.files import sync_directory

MARKER_FILE = "incomplete"


def convert(folder: Path, contents: JournalContents) -> list[JournalOp]:
    """Convert the contents of an incomplete journal, and return what must be written. Otherwise return nothing."""
    if not (contents.metadata.incomplete or (folder / MARKER_FILE).exists()):
        return []
    steps: list[JournalOp] = []
    for segment in contents.segments:
        if records := unread_records(contents, segment):  # In those releases, a replica has none.
            segment.entries += records
            steps.append(AppendToSegment(segment.segment, [*records]))
        segment.is_replica = True
    outdated = [segment.shard_id for segment in contents.segments]
    contents.metadata = replace(contents.metadata, outdated=outdated, incomplete=[])
    return [*steps, contents.metadata]


def remove_marker(folder: Path) -> None:
    """Remove the marker. The converted journal must have been synced."""
    (folder / MARKER_FILE).unlink(missing_ok=True)
    sync_directory(folder)
