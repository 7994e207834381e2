"""The calls that earlier runs have saved. A run *claims* each of them at most once.

Calls with one name and equal arguments form a *series*, and differ only in their count. Parallel branches reach their
calls in another order in each run, so each branch counts its own calls, and is identified by its first call.
"""

import threading
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple, Protocol

from ..codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry
from .callees import Callee, StepFunction

FIRST_CALL = b"*"
"""The end of the branch id that the first calls of all branches with one parent share."""

Series = tuple[CallKind, str, bytes]


def is_first(branch: bytes) -> bool:
    """Return whether a `CallId.branch` is that of first calls. The id of a branch has an even size."""
    return len(branch) % 2 == 1


class Request(NamedTuple):
    """A call as the code makes it. `CallId` describes the first fields, and only a step has the others."""

    kind: CallKind
    name: str
    digest: bytes
    function: StepFunction | None = None
    callee: Callee = Callee()


class Match(Protocol):
    """The search for the saved form of one call."""

    def is_contested(self) -> bool:
        """Return whether another branch may have a better claim to a saved call that this one could get."""
        ...

    def claim(self, rank: int) -> CallId | None:
        """Claim a saved call that fits with a rank of `RANKS`. Rank 0 is certain, and higher ones fit worse."""
        ...

    def conflict(self, claimed: CallId | None) -> str | None:
        """Return the message of a `StepChanged`, if an earlier call of this run has got the saved form of this one."""
        ...

    def origin(self) -> bytes:
        """Return the `RecordEntry.origin` of the call, if it is new."""
        ...


RANKS = range(6)


class Replay:
    """The saved calls of a job, and which of them the current run has claimed. Hold `lock` to use it."""

    def __init__(self, entries: Iterable[RecordEntry]) -> None:
        self.lock = threading.RLock()
        self.claim_count = 0
        self.saved: dict[CallId, list[RecordEntry]] = {}
        self._counts = Counter[tuple[Series, bytes]]()
        self._new: set[CallId] = set()
        self._unclaimed: defaultdict[Series, dict[CallId, None]] = defaultdict(dict)
        self._unclaimed_steps: defaultdict[str, dict[CallId, None]] = defaultdict(dict)
        self._last: dict[bytes, CallId] = {}  # by branch
        for entry in entries:
            self._add(entry)

    def _add(self, entry: RecordEntry) -> None:
        call = entry.call
        if call not in self.saved:
            self._unclaimed[call[:3]][call] = None
            if call.name:  # A sleep without a name can be claimed early, by one that a deploy has added.
                self._last[call.branch] = call
        self.saved.setdefault(call, []).append(entry)
        # A replay can cancel a parallel branch before it reaches the call in which it was cancelled.
        if call.kind in (CallKind.STEP, CallKind.CHILD) and (
            entry.outcome is not EntryOutcome.CANCELLED or not call.branch
        ):
            self._unclaimed_steps[call.name][call] = None

    def entries_of(self, call: CallId) -> Sequence[RecordEntry]:
        """Return the entries that earlier runs have saved for a call, oldest first."""
        return self.saved.get(call, ())

    def count(self, series: Series, branch: bytes) -> CallId:
        """Count a call, and return the identity that it has if the code has not changed."""
        self._counts[series, branch] += 1
        return CallId(*series, branch, self._counts[series, branch])

    def add_new(self, call: CallId) -> CallId:
        """Return the identity of a counted call that has no saved form. It is the same in every run."""
        while call in self.saved or call in self._new:
            call = call._replace(number=call.number + 1)
        self._new.add(call)
        return call

    def claim(self, call: CallId) -> CallId:
        del self._unclaimed[call[:3]][call]
        self._unclaimed_steps[call.name].pop(call, None)
        self.claim_count += 1
        return call

    def unclaimed(self, series: Series) -> Iterable[CallId]:
        return self._unclaimed.get(series, ())

    def is_unclaimed(self, call: CallId) -> bool:
        return call in self.unclaimed(call[:3])

    def has_old_call(self, series: Series) -> bool:
        """Return whether zhero 0.4.0 has saved an unclaimed call of a step."""
        with self.lock:
            return any(not self.saved[call][0].origin for call in self.unclaimed(series))

    def unclaimed_steps(self, name: str) -> Iterable[CallId]:
        return self._unclaimed_steps.get(name, ())

    def is_behind(self, branch: bytes) -> bool:
        """Return whether a branch has not reached the last call that it has saved."""
        return not is_first(branch) and branch in self._last and self.is_unclaimed(self._last[branch])
