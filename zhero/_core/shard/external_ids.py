"""The index of *external ids*, which another job system keeps in the arguments of jobs. It spares a lookup a scan.

The index is derived from the jobs' arguments. It is therefore neither stored nor sent, and it covers the jobs of any
release. It may name too many jobs, so the caller checks each of them.
"""

from collections import deque
from collections.abc import Callable, Iterable

from zhero._model.rules.codec import UNREAD_ID, IdReader
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import UNPACKED_BYTES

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
