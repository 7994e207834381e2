"""The attributes of a `Shard` that log entries change."""

from collections.abc import Callable
from typing import Protocol

from ...dynamic_schedules.rows import ScheduleIndex
from ...schema.entries import Put
from ...schema.ids import JobId
from ...schema.records import Chunk
from ...schema.versions import Version
from ..endings import Endings
from ..queue import JobQueue, QueuedShard
from ..restores import RestoreTable
from ..result_store import ResultStore


class ShardParts(QueuedShard, Protocol):
    """A shard, as the functions of this package see it. `Shard` describes the attributes."""

    queue: JobQueue
    results: ResultStore
    endings: Endings
    dynamic_schedules: ScheduleIndex
    restores: RestoreTable
    moved_jobs: list[JobId]
    open_batch: list[Put]
    has_erased: bool
    on_import: Callable[[Chunk], None] | None

    @property
    def version(self) -> Version: ...
