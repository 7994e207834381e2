"""Match the calls of a run with the calls that earlier runs have saved.

Identical calls differ only in their count. Parallel branches reach their calls in another order in each run, so each
branch counts its own calls, and is identified by its first call. If a deploy has moved a call to another branch, the
call *adopts* an identical saved call that no branch has claimed.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from hashlib import blake2b

from msgpack import packb

from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry

_BRANCH_BYTES = 6


def digest_of_call(call: CallId, size: int = _BRANCH_BYTES, key: bytes = b"") -> bytes:
    return blake2b(packb(call), digest_size=size, key=key).digest()


class Replay:
    """The saved calls of a job, and which of them the current run has claimed. Any thread may use it."""

    def __init__(self, entries: Iterable[RecordEntry]) -> None:
        self._lock = threading.Lock()
        self._entries: dict[CallId, list[RecordEntry]] = {}
        self._counts = Counter[tuple[CallKind, str, bytes, bytes]]()
        self._unclaimed: defaultdict[tuple[CallKind, str, bytes], dict[CallId, None]] = defaultdict(dict)
        self._unclaimed_sequential = Counter[tuple[CallKind, str]]()
        self._exchanged: dict[CallId, CallId] = {}  # adopted call -> the call that has adopted it
        self.claim_count = 0
        self.rejections = Counter[tuple[str, bytes]]()  # by the name and the key of a message
        for entry in entries:
            call = entry.call
            if entry.outcome is EntryOutcome.REJECTED:
                self.rejections[call.name, call.digest] += 1
            if call not in self._entries:
                self._unclaimed[call.kind, call.name, call.digest][call] = None
                self._unclaimed_sequential[call.kind, call.name] += entry.is_sequential
            self._entries.setdefault(call, []).append(entry)

    def entries_of(self, call: CallId) -> Sequence[RecordEntry]:
        """Return the entries that earlier runs have saved for a call, oldest first."""
        return self._entries.get(call, ())

    def next_call(self, kind: CallKind, name: str, digest: bytes, branch: bytes) -> CallId:
        """Count a call, claim its saved entries if it has any, and return its identity."""
        with self._lock:
            self._counts[series] = number = self._counts[series := (kind, name, digest, branch)] + 1
            call = CallId(kind, name, digest, branch, number)
            call = self._exchanged.get(call, call)
            self._claim(call)
            return call

    def can_adopt(self, call: CallId) -> bool:
        return call not in self._entries and bool(self._unclaimed.get((call.kind, call.name, call.digest)))

    def adopt(self, call: CallId) -> CallId:
        """Claim and return the oldest unclaimed call that is identical to a new one, or else return the new call."""
        with self._lock:
            adopted = next(iter(self._unclaimed[call.kind, call.name, call.digest]), None)
            if adopted is None:
                return call
            self._claim(adopted)
            self._exchanged[adopted] = call  # If its own branch is only late, that branch makes the new call.
            return adopted

    def _claim(self, call: CallId) -> None:
        unclaimed = self._unclaimed.get((call.kind, call.name, call.digest), {})
        if call in unclaimed:
            del unclaimed[call]
            self.claim_count += 1
            self._unclaimed_sequential[call.kind, call.name] -= self._entries[call][0].is_sequential

    def has_unclaimed(self, call: CallId) -> bool:
        """Return whether a saved call with the name of `call` has not been replayed, in any branch."""
        return any(calls for series, calls in [*self._unclaimed.items()] if series[:2] == call[:2])

    def has_skipped(self, call: CallId) -> bool:
        """Return whether a call is new, although the task's own calls with its name have not all been replayed."""
        return call not in self._entries and self._unclaimed_sequential[call.kind, call.name] > 0
