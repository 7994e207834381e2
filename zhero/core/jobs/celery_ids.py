"""The index from Celery's task ids to the jobs of a shard, with which a revocation finds a job without a scan.

The index is derived from the jobs' arguments. It is therefore neither stored nor sent, and it covers the jobs of any
release. It may name too many jobs, so the caller checks each of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from ..limits import UNPACKED_BYTES
from ..schema.ids import JobId

_NAME = b"\xaa_celery_id"
"""The name of the argument, as msgpack encodes it."""
_SHORT_STRINGS, _LONGER_STRING = range(0xA0, 0xC0), 0xD9
"""The first byte of an encoded string: it includes a length below 32, or is followed by a length below 256."""
_JOINED_COUNT = 256
_UNKNOWN = b""
"""The key of the jobs whose id was not read. Every lookup returns them."""


def _ids_in(params: bytes) -> set[bytes]:
    ids: set[bytes] = set()
    # Another argument can contain the name too. Reading all of large arguments would block the event loop.
    at = 0
    while (at := params.find(_NAME, at, min(len(params) - 2, UNPACKED_BYTES))) >= 0:
        at += len(_NAME)
        if params[at] in _SHORT_STRINGS:
            ids.add(params[at + 1 : at + 1 + params[at] - _SHORT_STRINGS.start])
        else:
            ids.add(params[at + 2 : at + 2 + params[at + 1]] if params[at] == _LONGER_STRING else _UNKNOWN)
    return ids or {_UNKNOWN}


class CeleryIds:
    """The stored jobs, by their argument `_celery_id`."""

    def __init__(self, is_stored: Callable[[JobId], bool]) -> None:
        self._is_stored = is_stored
        self._jobs: dict[bytes, dict[JobId, None]] = {}  # Unlike sets, the garbage collector need not scan these dicts.
        self._entries: deque[tuple[bytes, JobId]] = deque()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, jobs: Iterable[tuple[JobId, bytes]]) -> None:
        """Index jobs that have just been stored, or have new arguments. The arguments may be in their packed form."""
        for job, params in jobs:
            if len(params) > UNPACKED_BYTES or _NAME in params:
                for key in _ids_in(params):
                    self._add(key, job)

    def add_packed(self, jobs: list[tuple[JobId, bytes]]) -> None:
        """Like `add`, for many packed jobs. One search in the joined arguments is much faster than one for each job."""
        for first in range(0, len(jobs), _JOINED_COUNT):
            batch = jobs[first : first + _JOINED_COUNT]
            if _NAME in b"".join([packed for _, packed in batch]):
                self.add(batch)

    def find(self, celery_id: str) -> list[JobId]:
        """Return the stored jobs that may have this id."""
        jobs = self._jobs.get(celery_id.encode(errors="replace"), {}) | self._jobs.get(_UNKNOWN, {})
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
