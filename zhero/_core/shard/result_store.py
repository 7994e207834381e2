"""The result store: what a shard remembers about finished jobs.

The store holds five kinds of data:

- The *outcome* of a job is kept for the job's `result_ttl`. A caller can request the result during that time.
- A *custom id* is a job id that the caller chose. It is kept for `id_ttl`. Enqueueing the same id during that time
  creates no new job, unless the job has freed it (see `other_ids.py`).
- Some ids that zhero has chosen are kept in the same way, but only while there is room (see `other_ids.py`).
- A *tombstone* records only that a job has finished. It is created for jobs with a short `result_ttl`.
- The ids of jobs that were merged into this shard from another shard. These ids prevent a second merge of the same
  jobs.

Each replica removes expired data on its own, without a log entry. The store holds at most `results_max_count` outcomes
and `ids_max_count` ids of zhero's own, and evicts the oldest first. It never evicts a custom id.

Outcomes that are larger than `SMALL_OUTCOME_BYTES` count towards `max_bytes`. The primary decides which of them to
evict (`dispatch/primary/eviction.py`). The store then keeps only the job's status, so the job is still known to have
finished.
"""

import heapq
from bisect import insort
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import repeat
from operator import is_

from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.payloads import CarriedHeaders, carried_size
from zhero._model.schema.records import Chunk, StoredResult, UniqueWindow
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import RESULT_EVICTED, SUCCEEDED, Failure, Outcome, Status

from .imported_ids import ImportedIds
from .other_ids import AliasIndex, unpack_aliases

STALE_MAX_COUNT = 1000
"""The threshold for cleaning up the queues that track when job results expire.

When a result is deleted early, its job id stays in the queue. These leftover ids are removed when their count exceeds
this threshold plus the number of stored results.
"""

SMALL_OUTCOME_BYTES = 100
"""The size up to which an outcome is bounded only by `results_max_count`, because its eviction would free no memory."""
_EVICTED = "the node evicted the details, because it had reached max_bytes"

# This must exceed the longest event loop stall that the cluster tolerates.
TOMBSTONE_MIN_MS = 60_000
"""Minimum time for which a shard remembers that a job has finished, even if the job's `result_ttl` is shorter."""

Source = tuple[CarriedHeaders, int, int]
"""Where a finished job came from: its labels (see `schema/tags.py`), when it was enqueued, and `Header.call_id`."""


class _ResultGroup:
    """A group of jobs that finished in the same millisecond with the same status.

    Attributes:
        evicted_count: How many jobs at the start of `jobs` have been evicted from the result store.
        index: The index of the log entry that stored the outcomes.
        results: The encoded return value of each job that is still stored. None if every job returned `outcome.result`.
    """

    # Thousands of jobs can finish in one loop iteration. Sharing a group avoids one garbage-collected object per job.
    __slots__ = ("evicted_count", "expires_at_ms", "index", "jobs", "outcome", "results", "source", "ttl_ms")

    def __init__(
        self, expires_at_ms: int, jobs: list[JobId], outcome: Outcome, ttl_ms: int, index: int, source: Source
    ) -> None:
        self.source = source
        self.expires_at_ms = expires_at_ms
        self.index = index
        self.jobs = jobs
        self.outcome = outcome
        self.ttl_ms = ttl_ms
        self.evicted_count = 0
        self.results: dict[JobId, bytes] | None = None

    def outcome_of(self, job: JobId) -> Outcome:
        return self.outcome if self.results is None else Outcome(self.outcome.status, self.results[job])


class ResultStore:
    """Stores the outcomes and ids of finished jobs until they expire.

    Args:
        last_index: Returns the index of the shard's last log entry, including an entry that is being applied.
    """

    def __init__(self, limits: Limits, last_index: Callable[[], int]) -> None:
        self._limits = limits
        self._last_index = last_index
        self._groups: dict[JobId, _ResultGroup] = {}
        self._child_outcomes: dict[JobId, dict[Incarnation, Outcome]] = {}  # only for broadcast jobs
        self._unique_windows: dict[JobId, UniqueWindow] = {}  # only for unique jobs
        self._by_unique_key: dict[bytes, JobId] = {}  # unique key -> the finished job whose window ends last
        self.aliases = AliasIndex()  # the aliases in `_unique_windows`
        self._expiry_queues: dict[int, deque[_ResultGroup]] = {}  # TTL -> groups in order of expiry; no queue is empty
        self._custom_ids: dict[JobId, int] = {}  # job -> expiry time in ms
        self._custom_id_heap: list[tuple[int, JobId]] = []  # Restarts with another `id_ttl` mix the order of expiry.
        self._keyed_ids: dict[JobId, int] = {}  # id of zhero's own -> expiry time in ms
        self._keyed_id_queue: deque[tuple[int, JobId]] = deque()
        self._tombstones: dict[JobId, int] = {}  # job -> expiry time in ms
        self._tombstone_queue: deque[tuple[int, JobId]] = deque()
        self._stale_count = 0
        self._sizes = OrderedDict[JobId, int]()  # the outcomes that are not small, oldest first
        self.bytes = 0  # the sum of `_sizes`
        self.imported = ImportedIds(limits.jobs_max + limits.results_max_count + limits.ids_max_count)

    def __contains__(self, job: object) -> bool:
        return job in self._groups or job in self._custom_ids or job in self._keyed_ids or job in self._tombstones

    def contains_none(self, jobs: Collection[JobId]) -> bool:
        """Return True if the store has no information about any of `jobs`: no outcome, custom id or tombstone."""
        tables = self._groups, self._custom_ids, self._keyed_ids, self._tombstones
        return not any(table and not table.keys().isdisjoint(jobs) for table in tables)

    def __len__(self) -> int:
        """Return the number of stored outcomes."""
        return len(self._groups)

    def outcome(self, job: JobId) -> Outcome | None:
        group = self._groups.get(job)
        return None if group is None else group.outcome_of(job)

    def source_of(self, job: JobId) -> Source | None:
        group = self._groups.get(job)
        return None if group is None else group.source

    def with_outcomes(self) -> list[JobId]:
        """Return the jobs whose outcomes are stored."""
        return [*self._groups]

    def index_of(self, job: JobId) -> int:
        """Return the index up to which the log must be committed before a caller may learn how `job` has finished."""
        group = self._groups.get(job)
        # A custom id or a tombstone has no index, so any entry may have stored it.
        return self._last_index() if group is None else group.index

    def child_outcomes(self, job: JobId) -> dict[Incarnation, Outcome] | None:
        """Return the per-member outcomes of a finished broadcast job, or None if `job` is not such a job."""
        return self._child_outcomes.get(job)

    def add(
        self,
        job: JobId,
        outcome: Outcome,
        child_outcomes: dict[Incarnation, Outcome] | None,
        at_ms: int,
        ttl_ms: int,
        source: Source | None = None,
    ) -> None:
        """Store the outcome of a job that finished at `at_ms`, and keep it for `ttl_ms`."""
        if child_outcomes is not None:
            self._child_outcomes[job] = child_outcomes
        self.add_all([job], [outcome], at_ms, ttl_ms, source)
        if child_outcomes:
            self._count_size(job)

    def add_all(
        self, jobs: list[JobId], outcomes: list[Outcome], at_ms: int, ttl_ms: int, source: Source | None = None
    ) -> None:
        """Store the outcomes of several jobs that all finished at `at_ms` with the same status.

        `jobs` must not contain duplicates. The store keeps a reference to the `jobs` list and does not copy it.
        """
        first = outcomes[0]
        group = _ResultGroup(at_ms + ttl_ms, jobs, first, ttl_ms, self._last_index(), source or ((), at_ms, 0))
        is_large = first is not SUCCEEDED and first.size > SMALL_OUTCOME_BYTES
        if len(outcomes) > 1 and (is_large or not all(map(is_, outcomes, repeat(first)))):
            results = {
                job: outcome.result for job, outcome in zip(jobs, outcomes, strict=True) if outcome.failure is None
            }
            # A large outcome needs a group of its own, so that it can be evicted alone.
            if len(results) < len(jobs) or max(map(len, results.values())) > SMALL_OUTCOME_BYTES:
                for job, outcome in zip(jobs, outcomes, strict=True):
                    self.add_all([job], [outcome], at_ms, ttl_ms, source)
                return
            group.outcome, group.results = Outcome(first.status), results
        # Each job needs one dict entry here, and a second entry in `group.results` if the return values differ.
        groups = self._groups
        for job in jobs:
            groups[job] = group
        if self.bytes:  # A job that finishes for the second time replaces its earlier outcome.
            for job in jobs:
                self._forget_size(job)
        if is_large:
            self._count_size(jobs[0])
        if ttl_ms not in self._expiry_queues:
            self._expiry_queues[ttl_ms] = deque()
        self._expiry_queues[ttl_ms].append(group)
        while (excess := len(self._groups) - self._limits.results_max_count) > 0:
            self._remove_oldest(excess)

    def _count_size(self, job: JobId) -> None:
        """Add the stored outcome of `job` to `bytes`, unless it is small."""
        self._forget_size(job)
        outcomes = (self.outcome(job), *self._child_outcomes.get(job, {}).values())
        size = sum([item.size for item in outcomes if item is not None and item.size > SMALL_OUTCOME_BYTES])
        if size:
            self._sizes[job] = size
            self.bytes += size

    def _forget_size(self, job: JobId) -> None:
        self.bytes -= self._sizes.pop(job, 0)

    def evictable(self) -> Iterator[tuple[JobId, int]]:
        """Iterate over the jobs whose outcomes count towards `bytes`, oldest first, each with its size."""
        return iter(self._sizes.items())

    def evict(self, jobs: Iterable[JobId]) -> None:
        """Replace the results and error texts of `jobs` with a short error that names the eviction."""
        # A replica may have expired an outcome already, or may not have received it yet.
        for job in filter(self._sizes.__contains__, jobs):
            self._forget_size(job)
            group = self._groups[job]
            group.outcome = _evicted(group.outcome)
            if children := self._child_outcomes.get(job):
                self._child_outcomes[job] = {member: _evicted(outcome) for member, outcome in children.items()}

    def _export_result(self, job: JobId, group: _ResultGroup) -> StoredResult:
        child_outcomes = self._child_outcomes.get(job)
        at_ms = group.expires_at_ms - group.ttl_ms
        exported = None if child_outcomes is None else list(child_outcomes.items())
        (labels, enqueued_at_ms, call_id), window = group.source, self._unique_windows.get(job)
        age_ms = max(0, at_ms - enqueued_at_ms)
        return StoredResult(job, group.outcome_of(job), at_ms, group.ttl_ms, exported, window, labels, age_ms, call_id)

    def add_unique_window(self, job: JobId, window: UniqueWindow) -> None:
        """Record that duplicates of the finished `job` must be rejected until the time given in `window`.

        The call has no effect if the job's outcome is not stored.
        """
        if job in self._groups:
            self._drop_unique_window(job)
            self._unique_windows[job] = window
            if self.find_duplicate(window.key, window.until_ms) is None:  # An older job can finish after a newer one.
                self._by_unique_key[window.key] = job
            # After a merge, a custom id may have succeeded with one job, although another job has freed it.
            aliases = self.aliases.jobs
            for alias in unpack_aliases(window.aliases):
                if self.has_succeeded(job) or not self.has_succeeded(aliases.get(alias, job)):
                    aliases[alias] = job

    def add_alias(self, alias: JobId, job: JobId) -> None:
        """Make `alias` refer to the finished `job`. The call has no effect if the job's outcome is not stored."""
        if job in self._groups:
            window = self._unique_windows.get(job) or UniqueWindow(b"", 0)
            aliases = self.aliases.extend(job, window.aliases, alias)
            self._unique_windows[job] = UniqueWindow(window.key, window.until_ms, aliases)

    def find_duplicate(self, key: bytes, now_ms: int) -> JobId | None:
        """Return the finished job whose deduplication `key` still blocks new jobs at `now_ms`, or None."""
        job = self._by_unique_key.get(key)
        return job if job is not None and now_ms < self._unique_windows[job].until_ms else None

    def _drop_unique_window(self, job: JobId) -> None:
        window = self._unique_windows.pop(job, None)
        if window is None:
            return
        self.aliases.remove(job, window.aliases)
        if self._by_unique_key.get(window.key) == job:
            del self._by_unique_key[window.key]

    def export(self, job: JobId, chunk: Chunk) -> int:
        """Add everything that is stored about `job` to `chunk`, and return the approximate number of bytes added."""
        size = 0
        group = self._groups.get(job)
        if group is not None:
            chunk.results.append(self._export_result(job, group))
            size += 80 + len(chunk.results[-1].outcome.result) + (carried_size(it) if (it := group.source[0]) else 0)
            if job in self._unique_windows:
                size += len(self._unique_windows[job].aliases)
        if job in self._custom_ids:
            chunk.keyed_ids.append((job, self._custom_ids[job]))
            chunk.custom_ids.append(job)
            size += 60
        if job in self._keyed_ids:
            chunk.keyed_ids.append((job, self._keyed_ids[job]))
            size += 40
        if job in self._tombstones:
            chunk.tombstones.append((job, self._tombstones[job]))
            size += 40
        return size

    def export_all(self, jobs: Collection[JobId], chunk: Chunk) -> None:
        """Add everything that is stored about `jobs` to `chunk`. This is faster than calling `export` for each job."""
        groups = self._groups
        chunk.results += [self._export_result(job, groups[job]) for job in jobs if job in groups]
        if custom := [*filter(self._custom_ids.__contains__, jobs)] if self._custom_ids else []:
            chunk.keyed_ids += [(job, self._custom_ids[job]) for job in custom]
            chunk.custom_ids += custom
        for table, exported in ((self._keyed_ids, chunk.keyed_ids), (self._tombstones, chunk.tombstones)):
            if table:
                exported += [(job, table[job]) for job in filter(table.__contains__, jobs)]

    def jobs(self) -> list[JobId]:
        """Return the ids of all finished jobs for which the store has an outcome, a custom id or a tombstone."""
        groups, custom, ids = self._groups, self._custom_ids, self._keyed_ids
        others = [job for table in (custom, ids) for job in table if job not in groups]
        others += [job for job in self._tombstones if job not in groups and job not in custom and job not in ids]
        return [*groups, *others]

    def merge(self, chunk: Chunk) -> None:
        """Add the results, custom ids and tombstones of another shard. See `is_corrected_by` for conflicts."""
        for job, expires_at_ms in chunk.tombstones:
            if job not in self._tombstones:
                self.add_tombstone(job, expires_at_ms - TOMBSTONE_MIN_MS)
        for result in chunk.results:
            if result.job not in self._groups or self.is_corrected_by(result):
                if result.outcome.status is Status.SUCCEEDED:
                    self.hold_id(result.job)
                self.add(
                    result.job,
                    result.outcome,
                    None if result.child_outcomes is None else dict(result.child_outcomes),
                    result.at_ms,
                    result.ttl_ms,
                    (result.labels, result.at_ms - result.age_ms, result.call_id),
                )
                if result.unique_window is not None:
                    self.add_unique_window(result.job, result.unique_window)
            elif result.child_outcomes and self._child_outcomes.get(result.job) == {}:
                # The local result lacked the child outcomes.
                self._child_outcomes[result.job].update(result.child_outcomes)
                self._count_size(result.job)
        custom = set(chunk.custom_ids)
        for job, expires_at_ms in chunk.keyed_ids:
            if job in custom:
                self._keep_custom_id(job, expires_at_ms)
            elif not (job in self._keyed_ids or job in self._custom_ids or self.has_succeeded(free_mark(job))):
                self._keyed_ids[job] = expires_at_ms
                insort(self._keyed_id_queue, (expires_at_ms, job))

    def is_corrected_by(self, result: StoredResult) -> bool:
        """Return whether a job that ended here without success has succeeded elsewhere. Only that replaces a result."""
        group = self._groups.get(result.job)
        if group is None or result.outcome.status is not Status.SUCCEEDED or group.outcome.status is Status.SUCCEEDED:
            return False
        # A much earlier success may belong to another job with the same custom id.
        return result.at_ms > group.expires_at_ms - group.ttl_ms - self._limits.id_ttl_ms

    def revive(self, job: JobId) -> None:
        """Forget that `job` has finished, because the job will run again."""
        # The job's id stays in the expiry queues, which ignore it from now on.
        self._custom_ids.pop(job, None)
        self._keyed_ids.pop(job, None)
        self._tombstones.pop(job, None)
        self.drop(job)

    def drop(self, job: JobId) -> None:
        group = self._groups.pop(job, None)
        if group is None:
            return
        if group.results is not None:
            del group.results[job]
        self._child_outcomes.pop(job, None)
        self._drop_unique_window(job)
        self._forget_size(job)
        self._stale_count += 1
        if self._stale_count > STALE_MAX_COUNT + len(self._groups):
            self._stale_count = 0
            self._prune()

    def _prune(self) -> None:
        """Clean up the expiry queues by removing the jobs that no longer have a stored outcome."""
        groups = self._groups
        for ttl_ms, queue in list(self._expiry_queues.items()):
            for group in queue:
                group.jobs = [job for job in group.jobs[group.evicted_count :] if groups.get(job) is group]
                group.evicted_count = 0
            self._expiry_queues[ttl_ms] = deque(group for group in queue if group.jobs)
            if not self._expiry_queues[ttl_ms]:
                del self._expiry_queues[ttl_ms]

    def add_tombstone(self, job: JobId, at_ms: int) -> None:
        """Add a tombstone: a record that `job` has finished, which is kept after the job's result has expired.

        If the same job is submitted again, the tombstone prevents a second run.
        """
        # A job is submitted again when a request is repeated, or when a former primary comes back.
        expires_at_ms = self._tombstones[job] = at_ms + TOMBSTONE_MIN_MS
        self._tombstone_queue.append((expires_at_ms, job))
        while len(self._tombstone_queue) > self._limits.ids_max_count:
            self._pop_tombstone()

    def _pop_tombstone(self) -> None:
        expires_at_ms, job = self._tombstone_queue.popleft()
        if self._tombstones.get(job) == expires_at_ms:
            del self._tombstones[job]

    @property
    def keyed_id_count(self) -> int:
        """The number of remembered ids of both kinds."""
        return len(self._keyed_ids) + len(self._custom_ids)

    @property
    def item_count(self) -> int:
        """The approximate number of finished jobs that a copy of the store has to transfer."""
        return max(len(self._groups), self.keyed_id_count)

    @property
    def custom_id_count(self) -> int:
        return len(self._custom_ids)

    def add_custom_id(self, job: JobId, at_ms: int) -> None:
        """Remember the custom id of a job that finished at `at_ms`. The id is kept for `id_ttl` from that time."""
        self._keep_custom_id(job, at_ms + self._limits.id_ttl_ms)

    def free_id(self, job: JobId, call_id: int, at_ms: int) -> None:
        """Remember for `id_ttl` that a job with a custom id has ended at `at_ms`, and no longer holds that id."""
        self.add_keyed_id(free_mark(job), at_ms)
        self.add_keyed_id(call_mark(job, call_id), at_ms)

    def hold_id(self, job: JobId) -> None:
        """Forget that another job with the internal id of `job` has freed their custom id."""
        self._keyed_ids.pop(free_mark(job), None)

    def has_succeeded(self, job: JobId) -> bool:
        return (group := self._groups.get(job)) is not None and group.outcome.status is Status.SUCCEEDED

    def freed_at_ms(self, job: JobId) -> int | None:
        """Return when a job that has left the shard has ended, or None if it has not freed its custom id."""
        if (group := self._groups.get(job)) is None:
            expires_at_ms = self._keyed_ids.get(free_mark(job))
            return None if expires_at_ms is None else expires_at_ms - self._limits.id_ttl_ms
        status = group.outcome.status
        # The failed jobs of a broadcast are those of its members.
        is_held = status is Status.SUCCEEDED or (job in self._child_outcomes and status is not Status.CANCELLED)
        return None if is_held else group.expires_at_ms - group.ttl_ms

    def _keep_custom_id(self, job: JobId, expires_at_ms: int) -> None:
        if expires_at_ms > self._custom_ids.get(job, 0):
            self._keyed_ids.pop(job, None)
            self._custom_ids[job] = expires_at_ms
            heapq.heappush(self._custom_id_heap, (expires_at_ms, job))

    def add_keyed_id(self, job: JobId, at_ms: int) -> None:
        """Remember an id of zhero's own for `id_ttl`, or until `ids_max_count` newer ones have been added."""
        expires_at_ms = self._keyed_ids[job] = at_ms + self._limits.id_ttl_ms
        self._keyed_id_queue.append((expires_at_ms, job))
        while (
            len(self._keyed_ids) > self._limits.ids_max_count
            or len(self._keyed_id_queue) > 2 * self._limits.ids_max_count
        ):
            self._pop_keyed_id()

    def expire(self, now_ms: int) -> None:
        """Remove all data that has expired at `now_ms`."""
        for ttl_ms, queue in list(self._expiry_queues.items()):
            while queue and queue[0].expires_at_ms <= now_ms:
                group = queue.popleft()
                self._remove_from_group(group.jobs[group.evicted_count :], group)
            if not queue:
                del self._expiry_queues[ttl_ms]
        while self._custom_id_heap and self._custom_id_heap[0][0] <= now_ms:
            expires_at_ms, job = heapq.heappop(self._custom_id_heap)
            if self._custom_ids.get(job) == expires_at_ms:
                del self._custom_ids[job]
        while self._keyed_id_queue and self._keyed_id_queue[0][0] <= now_ms:
            self._pop_keyed_id()
        while self._tombstone_queue and self._tombstone_queue[0][0] <= now_ms:
            self._pop_tombstone()
        self.imported.expire(now_ms)

    def _remove_oldest(self, count: int) -> None:
        """Evict up to `count` of the oldest job outcomes, to make space in the store."""
        queues = self._expiry_queues
        ttl_ms = (
            min(queues, key=lambda ttl_key: queues[ttl_key][0].expires_at_ms - ttl_key)
            if len(queues) > 1
            else next(iter(queues))
        )
        queue = queues[ttl_ms]
        group = queue[0]
        evicted = group.jobs[group.evicted_count : group.evicted_count + count]
        group.evicted_count += len(evicted)
        if group.evicted_count == len(group.jobs):
            queue.popleft()
            if not queue:
                del queues[ttl_ms]
        self._remove_from_group(evicted, group)

    def _remove_from_group(self, jobs: list[JobId], group: _ResultGroup) -> None:
        groups, has_extras = self._groups, self._child_outcomes or self._unique_windows or self.bytes
        if group.results is not None:
            for job in jobs:
                group.results.pop(job, None)
        for job in jobs:
            # A retried failed job finishes twice. Its first group must not remove the outcome of the second run.
            if groups.get(job) is group:
                del groups[job]
                if has_extras:
                    self._child_outcomes.pop(job, None)
                    self._drop_unique_window(job)
                    self._forget_size(job)

    def _pop_keyed_id(self) -> None:
        expires_at_ms, job = self._keyed_id_queue.popleft()
        if self._keyed_ids.get(job) == expires_at_ms:
            del self._keyed_ids[job]

    def deadline_ms(self) -> int | None:
        """Return the next expiry time, or None if nothing will expire."""
        return earliest(
            self._custom_id_heap[0][0] if self._custom_id_heap else None,
            self._keyed_id_queue[0][0] if self._keyed_id_queue else None,
            self._tombstone_queue[0][0] if self._tombstone_queue else None,
            *[queue[0].expires_at_ms for queue in self._expiry_queues.values()],
        )


def free_mark(job: JobId) -> JobId:
    """Return the remembered id that shows that `job` has freed its custom id, also after its outcome has expired."""
    return JobId(job ^ 1 << 127)


def call_mark(job: JobId, call_id: int) -> JobId:
    """Return the remembered id that shows that the job of this call has freed its custom id."""
    return JobId(job ^ ((call_id % (1 << 63)) << 64 | 1))


def _evicted(outcome: Outcome) -> Outcome:
    """Return what the store keeps of an evicted outcome."""
    if outcome.size <= SMALL_OUTCOME_BYTES:
        return outcome
    return Outcome(outcome.status, b"", Failure(outcome.failure.kind if outcome.failure else RESULT_EVICTED, _EVICTED))
