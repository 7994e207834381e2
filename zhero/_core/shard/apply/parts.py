"""The attributes of a `Shard` that log entries change."""

from collections.abc import Callable
from typing import Protocol

from zhero._model.schema.entries import Put
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk
from zhero._model.schema.timestamps import Version

from ..endings import Endings
from ..queue import JobQueue, QueuedShard
from ..restores import RestoreTable
from ..result_store import ResultStore
from ..schedule_rows import ScheduleIndex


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
