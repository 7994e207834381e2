"""The index of a shard's dynamic schedules.

The record of a dynamic schedule is stored in a *row* of the job table: a delayed job of `SCHEDULE_TASK` whose key is
the schedule's name, whose arguments are the encoded record, and which is due when the schedule is. A worker runs a row
only if the owner cannot evaluate its cron expression.

A row never changes: the owner adds a new row and then removes the old one. After two shards have been merged, a name
can have several rows, and the schedule is the merge of their records.
"""

from collections.abc import Mapping

from zhero._model.rules.policies import Policies
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import JobRecord
from zhero._model.schema.schedule_records import INACTIVE_PREFIX

STALE_KEYS_MAX_COUNT = 1000
"""The index drops the names that have no row when its size exceeds this number plus twice the number of job records."""

_TASK_KEY = b"\xa4task"
"""The key `task` in MessagePack."""


def sensitive_in_schedule(data: bytes, policies: Policies) -> tuple[str, ...]:
    """Return the names of the sensitive parameters of the task that the encoded schedule `data` enqueues."""
    # The core cannot decode a schedule here. A job argument that is also called `task` can only add names.
    names: dict[str, None] = {}
    start = 0
    while (found := data.find(_TASK_KEY, start)) >= 0:
        start = found + len(_TASK_KEY)
        policy = policies.get(_string_at(data, start))
        if policy is not None:
            names.update(dict.fromkeys(policy.sensitive))
    return tuple(names)


def _string_at(data: bytes, offset: int) -> str:
    """Return the MessagePack string of less than 64 KiB that begins at `offset`, or "" if there is none."""
    marker = data[offset] if offset < len(data) else 0
    if 0xA0 <= marker <= 0xBF:  # fixstr
        start, length = offset + 1, marker - 0xA0
    elif marker in (0xD9, 0xDA):  # str 8 and str 16
        start = offset + (2 if marker == 0xD9 else 3)
        length = int.from_bytes(data[offset + 1 : start], "big")
    else:
        return ""
    return data[start : start + length].decode(errors="replace")


class ScheduleIndex:
    """The rows of a shard's dynamic schedules, by name.

    Args:
        records: The shard's job records. A row that is no longer among them has been removed.

    Attributes:
        unchecked: The names that have received a row which the owner has not examined yet.
        blocked: For each schedule that is due but cannot run yet, the name of its task. Not replicated.
        skipping: For each schedule that has skipped its latest run, the unfinished job that caused it. Not replicated.
    """

    def __init__(self, records: Mapping[JobId, JobRecord]) -> None:
        self._records = records
        self._rows: dict[str, list[JobId]] = {}
        self._inactive: dict[JobId, str] = {}  # row -> name, for ended and removed schedules; oldest first
        self.unchecked: dict[str, None] = {}
        self.blocked: dict[str, str] = {}
        self.skipping: dict[str, JobId] = {}

    def add(self, row: JobRecord) -> None:
        """Index a job of `SCHEDULE_TASK`. A job without a key is not a row, and is ignored."""
        name = row.header.key
        if not name:
            return
        rows: list[JobId] = []
        for job in self._rows.get(name, ()):
            if job != row.job and job in self._records:
                rows.append(job)
            else:
                self._inactive.pop(job, None)
        self._rows[name] = [*rows, row.job]
        self.unchecked[name] = None
        self.blocked.pop(name, None)
        if row.params.startswith(INACTIVE_PREFIX):
            self._inactive[row.job] = name
        if len(self._rows) > STALE_KEYS_MAX_COUNT + 2 * len(self._records):
            self._rows = {name: jobs for name, jobs in self._rows.items() if self.rows(name)}
            self._inactive = {job: name for job, name in self._inactive.items() if job in self._records}
            self.unchecked = {name: None for name in self.unchecked if name in self._rows}

    def recheck_all(self) -> None:
        """Have the owner examine all schedules again, because the wall clock has changed."""
        self.unchecked.update(dict.fromkeys(self._rows))

    def recheck_blocked(self) -> None:
        """Have the owner examine the blocked schedules again, because the tasks or their pauses have changed."""
        self.unchecked.update(dict.fromkeys(self.blocked))

    def names(self) -> list[str]:
        """Return the names of all schedules, and possibly some names that no longer have a row."""
        return list(self._rows)

    def rows(self, name: str) -> list[JobRecord]:
        """Return the rows of a schedule, except those that were replaced while a worker was running them."""
        rows = [self._records.get(job) for job in self._rows.get(name, ())]
        return [row for row in rows if row is not None and not row.cancel_requested]

    def active_rows(self, name: str) -> list[JobId]:
        """Return the ids of a schedule's rows, except those that record its end or its removal."""
        return [row.job for row in self.rows(name) if row.job not in self._inactive]

    def name_of(self, job: JobId) -> str:
        """Return the name of the schedule of which `job` is a row, or an empty string for any other job."""
        record = self._records.get(job)
        return record.header.key if record is not None and job in self._rows.get(record.header.key, ()) else ""

    def inactive_rows(self) -> set[JobId]:
        """Return the rows of ended and removed schedules. Listings and counts leave them out."""
        return self._inactive.keys() & self._records.keys()

    @property
    def inactive_count(self) -> int:
        """The number of rows of ended and removed schedules."""
        return len(self.inactive_rows()) if self._inactive else 0

    def take_oldest_inactive(self, max_count: int) -> list[JobId]:
        """Remove and return the oldest rows of ended and removed schedules, so that at most `max_count` remain."""
        oldest: list[JobId] = []
        while len(self._inactive) > max_count:
            job = next(iter(self._inactive))
            del self._inactive[job]
            if job in self._records:
                oldest.append(job)
        return oldest
