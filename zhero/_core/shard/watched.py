"""The jobs for whose next change a caller waits. `dispatch/waiters.py` replies to those callers."""

from collections.abc import Iterable

from zhero._model.schema.entries import Entry, Imported, Put, ScheduleAdvanced
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import JobInfo

from .copy_on_write import jobs_changed_by


class WatchedJobs:
    """The watched jobs of all shards that this node serves. The cost depends on the changes, and not on their number.

    Attributes:
        seen: The description of each job at the time when its watch began.
        touched: The jobs in `seen` that may have changed.
    """

    __slots__ = ("seen", "touched")

    def __init__(self) -> None:
        self.seen: dict[JobId, JobInfo] = {}
        self.touched: dict[JobId, None] = {}

    def touch(self, jobs: Iterable[JobId]) -> None:
        if self.seen:
            self.touched.update(dict.fromkeys(filter(self.seen.__contains__, jobs)))

    def touch_jobs_of(self, entry: Entry) -> None:
        changed = jobs_changed_by(entry)
        self.touch(self.seen if changed is None else changed)
        # The next run of a schedule can be watched before it is stored.
        if type(entry) is ScheduleAdvanced:
            self.touch([entry.job])
        elif type(entry) is Put:
            self.touch([job for job, _ in entry.jobs])
        elif type(entry) is Imported:
            self.touch(entry.chunk.jobs)
