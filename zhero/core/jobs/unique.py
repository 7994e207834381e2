"""An index of a shard's unfinished jobs and failed jobs by deduplication key.

A job is first indexed by the key that it was enqueued with (`Header.unique`). The primary of the delayed shard then
corrects the key if the task's rule has changed (see `dispatch/unique.py`). These corrections are not logged, because
every new primary can compute them again.

Most keys have only one unfinished job. A key has several if a job was enqueued while the previous one was running, if
the jobs were enqueued before the task became unique, or if both sides of a network partition accepted a job.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from operator import attrgetter

from ..schema.constraints import UniqueKey, UniqueRule
from ..schema.ids import JobId
from ..schema.records import Chunk, JobRecord
from ..schema.values import JobState
from .aliases import AliasIndex

CALLS_MAX_COUNT = 10_000
"""The number of keys for which the primary remembers the latest call that has replaced arguments."""
_ENQUEUED_AT = attrgetter("enqueued_at_ms")


class UniqueJobs:
    """The jobs of one shard by deduplication key. `records` holds the shard's live job records.

    Attributes:
        policies: The task policies from which `rules` was built.
        rules: The rules that the keys follow, by task. None for a task that is known not to be unique.
        keys: The current key of each job that has one.
        unchecked: The jobs that were added since the primary last compared the keys with `rules`.
        unassigned: The unchecked jobs that have come back from a worker.
        latest_calls: For the most recently replaced keys, the wall clock time of the latest call, and its job.
        superseded: The live jobs whose `superseded_by` is set.
        is_dirty: Whether the primary has to look at `rules`, `unchecked` or `superseded`.
    """

    def __init__(self, records: Mapping[JobId, JobRecord]) -> None:
        self._records = records
        self._live: dict[bytes, list[JobRecord]] = {}  # in the order in which sequential jobs run
        self._dead: dict[bytes, dict[JobId, None]] = {}  # only the failed jobs that are not superseded yet
        self.aliases = AliasIndex()
        self.policies: object = None
        self.rules: Mapping[str, UniqueRule | None] = {}
        self.keys: dict[JobId, UniqueKey] = {}
        self.unchecked: dict[JobId, None] = {}
        self.superseded: dict[JobId, None] = {}
        self.unassigned: set[JobId] = set()
        self.latest_calls = OrderedDict[bytes, tuple[int, JobId]]()
        self.is_dirty = False

    def record_call(self, key: bytes, called_at_ms: int, job: JobId) -> None:
        """Remember the call whose arguments are now the newest for `key`."""
        self.latest_calls[key] = called_at_ms, job
        self.latest_calls.move_to_end(key)
        if len(self.latest_calls) > CALLS_MAX_COUNT:
            self.latest_calls.popitem(last=False)

    def add(self, record: JobRecord) -> None:
        """Index a live job or a failed job that has entered the shard."""
        job, header = record.job, record.header
        if header.unique is not None:
            self._file(record, header.unique)
        if record.aliases:
            self.aliases.add(job, record.aliases)
        if record.superseded_by:
            self.mark_superseded(record)
        self.check_later(record)

    def update_header(self, record: JobRecord) -> JobId | None:
        """Index a job by its new header. Return the ready job that was waiting for it, if there is one."""
        self.check_later(record)
        unique = record.header.unique
        return None if self.keys.get(record.job) == unique else self.set_key(record, unique)

    def check_later(self, record: JobRecord, *, is_unassigned: bool = False) -> None:
        """Make the primary check the key of a job, and whether a newer job has the same key."""
        header = record.header
        if header.task in self.rules and (header.unique is not None or self.rules[header.task] is not None):
            self.unchecked[record.job], self.is_dirty = None, True
            if is_unassigned:
                self.unassigned.add(record.job)

    def add_packed(self, chunk: Chunk) -> None:
        """Note the imported jobs that have no record, if a deploy may have made their task unique."""
        if any(self.rules.get(header.task) is not None for header in chunk.headers):
            self.unchecked.update(dict.fromkeys([job for job, _ in (*chunk.ready, *chunk.delayed)]))
            self.is_dirty = True

    def remove(self, record: JobRecord) -> JobId | None:
        """Remove a live job or a failed job. Return the ready job that was waiting for it, if there is one."""
        if record.aliases:
            self.aliases.remove(record.job, record.aliases)
        self.superseded.pop(record.job, None)
        self.unassigned.discard(record.job)
        return self._unfile(record)

    def set_key(self, record: JobRecord, unique: UniqueKey | None) -> JobId | None:
        """Change or remove the key of a job. Return the ready job that was waiting for it, if there is one."""
        following = self._unfile(record)
        if unique is not None:
            self._file(record, unique)
        return following

    def mark_superseded(self, record: JobRecord) -> None:
        """Update the index after `record.superseded_by` was set."""
        if record.state is JobState.DEAD:
            self._unfile(record)
        else:
            self.superseded[record.job], self.is_dirty = None, True

    def _file(self, record: JobRecord, unique: UniqueKey) -> None:
        if record.state is not JobState.DEAD:
            records = self._live.setdefault(unique.key, [])
            position = len(records)
            while position and _turn(record) < _turn(records[position - 1]):
                position -= 1
            records.insert(position, record)
        elif record.superseded_by:
            return
        else:
            self._dead.setdefault(unique.key, {})[record.job] = None
        self.keys[record.job] = unique

    def _unfile(self, record: JobRecord) -> JobId | None:
        unique = self.keys.pop(record.job, None)
        if unique is None:
            return None
        if record.state is JobState.DEAD:
            del self._dead[unique.key][record.job]
            if not self._dead[unique.key]:
                del self._dead[unique.key]
            return None
        records = self._live[unique.key]
        position = next(position for position, item in enumerate(records) if item is record)
        del records[position]
        if not records:
            del self._live[unique.key]
            return None
        following = records[0]
        # The next job is missing from `_records` if the same entry finishes it too.
        is_ready = following.state is JobState.READY and following.job in self._records
        return following.job if position == 0 and is_ready and self.keys[following.job].is_sequential else None

    def blocked_near(self, record: JobRecord) -> list[JobId]:
        """Return the ready jobs that adding `record` to the index may just have blocked."""
        unique = self.keys.get(record.job)
        candidates = [record, *self._live.get(unique.key, [])[1:2]] if unique is not None else []
        return [item.job for item in candidates if item.state is JobState.READY and self.is_blocked(item)]

    def has_key(self, key: bytes) -> bool:
        """Return whether a live job, or a failed job that is not superseded, has `key`."""
        return key in self._live or key in self._dead

    def jobs_with(self, key: bytes) -> Iterator[JobId]:
        """Yield the live jobs with `key`, and its failed jobs that are not superseded yet."""
        yield from [record.job for record in self._live.get(key, ())]
        yield from self._dead.get(key, ())

    def assigned_before(self, record: JobRecord) -> list[JobId]:
        """Return the older jobs with the key of `record` that are assigned to workers and not superseded."""
        others = [other for other in self._live[self.keys[record.job].key] if other.worker and not other.superseded_by]
        return [other.job for other in others if other.enqueued_at_ms < record.enqueued_at_ms]

    def first_live(self, key: bytes) -> JobId | None:
        """Return the oldest live job with `key` that is not being cancelled, or None."""
        return next((record.job for record in self._live.get(key, ()) if not record.cancel_requested), None)

    def newest(self, key: bytes) -> JobRecord | None:
        """Return the newest live job with `key` that is not superseded, or None."""
        records = [record for record in reversed(self._live.get(key, ())) if not record.superseded_by]
        return max(records, key=_ENQUEUED_AT, default=None)

    def is_blocked(self, record: JobRecord) -> bool:
        """Return whether a ready job must not start, because it is superseded or must wait for a job with its key."""
        if record.superseded_by:
            return True
        unique = self.keys.get(record.job)
        return unique is not None and unique.is_sequential and self._live[unique.key][0] is not record


def _turn(record: JobRecord) -> tuple[bool, int]:
    """Return the sort key of a job among the jobs with its key. A job that is already assigned cannot wait."""
    return record.worker is None, record.enqueued_at_ms
