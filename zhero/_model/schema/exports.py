"""The calls and records of `zhero export` and `zhero import`.

The code calls the import of an export file a *restore*, because "import" already names the merge of two shards.
`calls/exports.py` and `calls/restores.py` describe the two protocols.
"""

from __future__ import annotations

from dataclasses import field

from zhero._system.lazy_dataclass import dataclass

from .ids import JobId
from .members import Incarnation, ShardName
from .overrides import LimitOverride
from .records import Chunk
from .values import Pause

# --- export -----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class BeginExport:
    """A call that makes every member take a snapshot of its shards. The answer is `ExportState`.

    Attributes:
        export: A random id, by which the later calls refer to the snapshots.
        with_finished: Whether the snapshots also list the ids of finished jobs, as `Chunk.tombstones`.
    """

    export: JobId
    with_finished: bool = False


@dataclass(slots=True)
class CheckExport:
    """A call that asks every member whether a job has moved to it since its snapshot. The answer is `ExportState`."""

    export: JobId


@dataclass(slots=True)
class ReadExport:
    """A call that reads one page of a member's snapshot. Read the pages in order, from 0. The last may be repeated."""

    export: JobId
    member: Incarnation
    number: int


@dataclass(slots=True)
class MemberSnapshot:
    """The state of one member's snapshot.

    Attributes:
        is_usable: False if the member has no snapshot, or if a job may have moved to the member since the snapshot.
        members: The members that this member knows, including itself.
        job_count: The number of jobs and failed jobs in the snapshot.
    """

    member: Incarnation
    name: str
    is_usable: bool
    members: list[Incarnation]
    shards: list[ShardName]
    job_count: int


@dataclass(slots=True)
class ExportState:
    """The answer to `BeginExport` and `CheckExport`."""

    snapshots: list[MemberSnapshot]
    unreachable: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class ExportPage:
    """The answer to `ReadExport`.

    Attributes:
        chunk: A part of the shard `shard`, with timestamps on the wall clock. None if the member has no such page.
        pauses: On the last page, the active pause rules.
        overrides: Some of the member's overrides of limits, including the tombstones.
    """

    chunk: Chunk | None
    shard: ShardName = "own"
    is_last: bool = False
    pauses: list[Pause] = field(default_factory=list[Pause])
    unreachable: list[str] = field(default_factory=list[str])
    overrides: list[LimitOverride] = field(default_factory=list[LimitOverride])


# --- restore ----------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class RestorePart:
    """A part of an export, which the owner adds to the delayed shard in one loop iteration.

    Attributes:
        chunks: Jobs, failed jobs and schedules, with timestamps on the wall clock. Each chunk becomes one log entry.
        pauses: The pause rules from the export. A newer rule in the cluster takes precedence.
        paused_tasks: The tasks to pause now.
        overrides: The overrides of limits from the export. A newer record in the cluster takes precedence.
    """

    chunks: list[Chunk]
    pauses: list[Pause] = field(default_factory=list[Pause])
    paused_tasks: list[str] = field(default_factory=list[str])
    overrides: list[LimitOverride] = field(default_factory=list[LimitOverride])


@dataclass(slots=True)
class StageRestore:
    """A call that stores one part of an export, without effect on any job. The answer is `RestoreState`.

    Attributes:
        export: The id in the export file.
        upload: A random id of this attempt to restore the export.
        number: The position of the part, from 0.
        part: The encoded `RestorePart`.
        job_count: The number of unfinished jobs and failed jobs in all parts.
    """

    export: JobId
    upload: JobId
    number: int
    part: bytes
    job_count: int


@dataclass(slots=True)
class CommitRestore:
    """A call that makes all staged parts of an upload take effect. The answer is `RestoreState`."""

    export: JobId
    upload: JobId
    part_count: int
    job_count: int


@dataclass(slots=True)
class FindRestore:
    """A call that asks whether the cluster has imported an export. The answer is `RestoreState`."""

    export: JobId


@dataclass(slots=True)
class RestoreState:
    """The answer to the calls of a restore.

    Attributes:
        upload: The upload of the export that was committed, or `NO_JOB` if there is none.
        remaining_count: The number of committed parts that the owner has not added to the shard yet.
        merged_count: The number of jobs that this owner has merged into duplicates instead of adding them.
        replaced_count: The number of unfinished jobs that this owner has merged into imported jobs.
    """

    upload: JobId
    remaining_count: int = 0
    merged_count: int = 0
    replaced_count: int = 0
