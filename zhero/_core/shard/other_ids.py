"""The further ids of a job: the application's custom id, its aliases, and its id in another job system.

A shard remembers a custom id for the whole of `id_ttl`, and refuses new ones if it has too many. zhero also has ids
remembered for its own purposes, such as those of at-most-once jobs. They guard against a repeated call or a returning
node, and can be as many as all jobs together. A shard therefore forgets the oldest of them instead of refusing work.

A job that was cancelled, skipped or discarded *frees* its custom id. The next job with that id gets another internal id
(`next_keyed_id`), and the first internal id becomes its alias. No report, copy or merge can therefore confuse the two.
The two sides of a partition can still give one internal id to different jobs (see `failover/freed_ids.py`).
"""

from collections import deque
from collections.abc import Callable, Iterable

from zhero._model.rules.codec import UNREAD_ID, IdReader
from zhero._model.schema.ids import JobId, is_child_key, is_derived
from zhero._model.schema.limits import ALIASES_MAX_COUNT, UNPACKED_BYTES
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import Header


def has_custom_id(job: JobId, header: Header) -> bool:
    """Return whether the application has chosen the id of a job whose id the shard remembers."""
    if not (header.key or is_derived(job)):  # The header lacks a very long custom id.
        return False
    if header.task == MESSAGE_TASK or (header.step is not None and header.step.flow != job):
        return False
    return not is_child_key(header.key) and scheduled_run_of(header.carried) is None


def can_free_id(job: JobId, header: Header) -> bool:
    """Return whether a job frees its id unless it succeeds. zhero's own ids must recognize a repeated call."""
    return bool(header.key) and has_custom_id(job, header)


# --- aliases ----------------------------------------------------------------------------------------------------------
# Aliases: ids that refer to another job, because deduplication has merged their own job into it.
#
# A job's aliases are stored with the job, and then with its result, so they can be looked up exactly as long as the
# job's own id. They are packed into one `bytes` value, oldest first.

_ID_BYTES = 16


def unpack_aliases(aliases: bytes) -> list[JobId]:
    return [JobId(int.from_bytes(aliases[at : at + _ID_BYTES])) for at in range(0, len(aliases), _ID_BYTES)]


class AliasIndex:
    """A map from each alias to the job that it refers to."""

    def __init__(self) -> None:
        self.jobs: dict[JobId, JobId] = {}

    def add(self, job: JobId, aliases: bytes) -> None:
        self.jobs.update(dict.fromkeys(unpack_aliases(aliases), job))

    def remove(self, job: JobId, aliases: bytes) -> None:
        for alias in unpack_aliases(aliases):
            if self.jobs.get(alias) == job:
                del self.jobs[alias]

    def extend(self, job: JobId, aliases: bytes, alias: JobId) -> bytes:
        """Make `alias` refer to `job`, and return the job's new aliases. If there are too many, drop the oldest."""
        if self.jobs.get(alias) == job:
            return aliases
        if len(aliases) >= ALIASES_MAX_COUNT * _ID_BYTES:
            self.remove(job, aliases[:_ID_BYTES])
            aliases = aliases[_ID_BYTES:]
        self.jobs[alias] = job
        return aliases + alias.to_bytes(_ID_BYTES)


# --- external ids -----------------------------------------------------------------------------------------------------
# The index of *external ids*, which another job system keeps in the arguments of jobs. It spares a lookup a scan.
#
# The index is derived from the jobs' arguments. It is therefore neither stored nor sent, and it covers the jobs of any
# release. It may name too many jobs, so the caller checks each of them.

_JOINED_COUNT = 256


class ExternalIds:
    """The stored jobs, by their external ids."""

    def __init__(self, reader: IdReader, is_stored: Callable[[JobId], bool]) -> None:
        self._marker, self._read = reader
        self._is_stored = is_stored
        self._jobs: dict[bytes, dict[JobId, None]] = {}  # Unlike sets, the garbage collector need not scan these dicts.
        self._entries: deque[tuple[bytes, JobId]] = deque()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, jobs: Iterable[tuple[JobId, bytes]]) -> None:
        """Index jobs that have just been stored, or have new arguments. The arguments may be in their packed form."""
        for job, params in jobs:
            if len(params) > UNPACKED_BYTES or self._marker in params:
                for key in self._read(params):
                    self._add(key, job)

    def add_packed(self, jobs: list[tuple[JobId, bytes]]) -> None:
        """Like `add`, for many packed jobs. One search in the joined arguments is much faster than one for each job."""
        for first in range(0, len(jobs), _JOINED_COUNT):
            batch = jobs[first : first + _JOINED_COUNT]
            if self._marker in b"".join([packed for _, packed in batch]):
                self.add(batch)

    def find(self, external_id: str) -> list[JobId]:
        """Return the stored jobs that may have this id."""
        jobs = self._jobs.get(external_id.encode(errors="replace"), {}) | self._jobs.get(UNREAD_ID, {})
        return [job for job in jobs if self._is_stored(job)]

    def _add(self, key: bytes, job: JobId) -> None:
        jobs = self._jobs.setdefault(key, {})
        if job not in jobs:
            jobs[job] = None
            self._entries.append((key, job))
            # Finishing a job does not touch the index. Checking two entries for each new one keeps it bounded.
            self._check_oldest()
            self._check_oldest()

    def _check_oldest(self) -> None:
        key, job = self._entries[0]
        if self._is_stored(job):
            self._entries.rotate(-1)
            return
        self._entries.popleft()
        del self._jobs[key][job]
        if not self._jobs[key]:
            del self._jobs[key]
