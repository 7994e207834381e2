"""An index of a shard's unfinished jobs and failed jobs by deduplication key.

A job is first indexed by the key that it was enqueued with (`Header.unique`). The primary of the delayed shard then
corrects the key if the task's rule has changed (see `dispatch/primary/unique.py`). These corrections are not logged,
because every new primary can compute them again.

Most keys have only one unfinished job. A key has several if a job was enqueued while the previous one was running, if
the jobs were enqueued before the task became unique, or if both sides of a network partition accepted a job.
"""

from collections import OrderedDict
from collections.abc import Mapping
from functools import reduce

from zhero._model.rules.policies import Policies
from zhero._model.schema.constraints import UniqueKey, UniqueRule
from zhero._model.schema.ids import JobId
from zhero._model.schema.records import Chunk, FinishedCall, JobRecord
from zhero._model.schema.values import JobState

from .other_ids import AliasIndex

CALLS_MAX_COUNT = 10_000
"""The number of keys for which a shard remembers the latest call that has run.

For any other key, a late call from the inbox or an import is compared only with the unfinished jobs.
"""


class UniqueJobs:
    """The jobs of one shard by deduplication key. `records` holds the shard's live job records.

    Attributes:
        policies: The task policies from which `rules` was built.
        rules: The rules that the keys follow, by task. None for a task that is known not to be unique.
        keys: The current key of each job that has one.
        unchecked: The jobs that were added since the primary last compared the keys with `rules`.
        unassigned: The unchecked jobs that have come back from a worker.
        finished_calls: The latest call that has run, for the keys that were used most recently. This is replicated.
        standby: The jobs that do not start while a newer job with their key is waiting. The primary decides this.
        superseded: The live jobs whose `superseded_by` is set.
        is_dirty: Whether the primary has to look at `rules`, `unchecked` or `superseded`.
    """

    def __init__(self, records: Mapping[JobId, JobRecord]) -> None:
        self._records = records
        self._live: dict[bytes, list[JobRecord]] = {}  # in the order in which sequential jobs run
        self._dead: dict[bytes, dict[JobId, JobRecord]] = {}  # only the failed jobs that are not superseded yet
        self.aliases = AliasIndex()
        self.policies: Policies | None = None
        self.rules: Mapping[str, UniqueRule | None] = {}
        self.keys: dict[JobId, UniqueKey] = {}
        self.unchecked: dict[JobId, None] = {}
        self.superseded: dict[JobId, None] = {}
        self.unassigned: set[JobId] = set()
        self.standby: set[JobId] = set()
        self.finished_calls = OrderedDict[bytes, FinishedCall]()
        self.is_dirty = False

    def record_call(self, call: FinishedCall) -> None:
        """Remember a call that has run, unless a later call for its key has."""
        calls = self.finished_calls
        if call.called_at_ms >= calls.get(call.key, call).called_at_ms:
            calls[call.key] = call
            calls.move_to_end(call.key)
            for record in self.records_with(call.key):  # The call may have run under another owner.
                if 0 < record.called_at_ms < call.called_at_ms:
                    self.check_later(record)
        if len(calls) > CALLS_MAX_COUNT:
            calls.popitem(last=False)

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

    def set_key(self, record: JobRecord, unique: UniqueKey | None, *, is_standby: bool = False) -> JobId | None:
        """Change or remove the key of a job. Return the ready job that was waiting for it, if there is one."""
        following = self._unfile(record)
        if is_standby:
            self.standby.add(record.job)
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
            while position and self._turn(record) < self._turn(records[position - 1]):
                position -= 1
            records.insert(position, record)
        elif record.superseded_by:
            return
        else:
            self._dead.setdefault(unique.key, {})[record.job] = record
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
        if record.job in self.standby:
            self.standby.remove(record.job)
        elif records and records[-1].job in self.standby:  # The job for which they stand by may be gone.
            self.unchecked.update({other.job: None for other in records if other.job in self.standby})
            self.is_dirty = True
        if not records:
            del self._live[unique.key]
            return None
        following = records[0]
        # The next job is missing from `_records` if the same entry finishes it too.
        is_ready = following.state is JobState.READY and following.job in self._records
        return following.job if position == 0 and is_ready and self.keys[following.job].is_sequential else None

    def _turn(self, record: JobRecord) -> tuple[bool, bool, int]:
        """Return the sort key of a job among the jobs with its key. A job that is already assigned cannot wait."""
        return record.job in self.standby, record.worker is None, record.enqueued_at_ms

    def blocked_near(self, record: JobRecord) -> list[JobId]:
        """Return the ready jobs that adding `record` to the index may just have blocked."""
        unique = self.keys.get(record.job)
        candidates = [record, *self._live.get(unique.key, [])[1:2]] if unique is not None else []
        return [item.job for item in candidates if item.state is JobState.READY and self.is_blocked(item)]

    def has_key(self, key: bytes) -> bool:
        """Return whether a live job, or a failed job that is not superseded, has `key`."""
        return key in self._live or key in self._dead

    def records_with(self, key: bytes) -> list[JobRecord]:
        """Return the live jobs with `key`, and its failed jobs that are not superseded yet."""
        return [*self._live.get(key, ()), *self._dead.get(key, {}).values()]

    def live_with(self, key: bytes) -> list[JobRecord]:
        """Return the live jobs with `key` that are not superseded."""
        return [record for record in self._live.get(key, ()) if not record.superseded_by]

    def started_before(self, record: JobRecord) -> list[JobRecord]:
        """Return the older jobs with the key of `record` that have been assigned or held, and are not superseded."""
        key = self.keys[record.job].key
        others = [
            it
            for it in self.live_with(key)
            if it.worker or it.state is JobState.HELD or it.job in self.standby or it.job in self.unassigned
        ]
        return [other for other in (*others, *self._dead.get(key, {}).values()) if is_newer(record, other)]

    def first_live(self, key: bytes, now_ms: int) -> JobId | None:
        """Return the oldest live job with `key` that can still run, or None."""
        return next((record.job for record in self._live.get(key, ()) if can_run(record, now_ms)), None)

    def newest(self, key: bytes, now_ms: int) -> JobRecord | None:
        """Return the newest live job with `key` that is neither superseded nor void, or None."""
        records = [record for record in self.live_with(key) if not is_void(record, now_ms)]
        return reduce(lambda last, record: last if is_newer(last, record) else record, records) if records else None

    def is_blocked(self, record: JobRecord) -> bool:
        """Return whether a ready job must not start, because it is superseded or must wait for a job with its key."""
        if record.superseded_by or record.job in self.standby:
            return True
        unique = self.keys.get(record.job)
        return unique is not None and unique.is_sequential and self._live[unique.key][0] is not record


def can_run(record: JobRecord, now_ms: int) -> bool:
    """Return whether a live job can still do the work of a duplicate. If not, it must not take that duplicate's place.

    An expired job stays live while its primary assigns no jobs, and a retry stays live until it is due.
    """
    is_waiting = record.state in (JobState.READY, JobState.DELAYED)
    return not (record.cancel_requested or (is_waiting and 0 < record.expires_at_ms <= max(now_ms, record.due_at_ms)))


def is_void(record: JobRecord, now_ms: int) -> bool:
    """Return whether a job will end without a finished run of its arguments, which therefore replace no older ones."""
    return record.state is not JobState.DEAD and not record.tries and not can_run(record, now_ms)


def is_newer(record: JobRecord, other: JobRecord) -> bool:
    """Return whether the arguments of `record` are from a later call than those of its duplicate `other`."""
    own, others = record.called_at_ms, other.called_at_ms
    if not (own and others):
        return record.enqueued_at_ms > other.enqueued_at_ms
    # Calls from an inbox can share both times. The ids of one process increase.
    return (own, record.enqueued_at_ms, record.job) > (others, other.enqueued_at_ms, other.job)
