"""The calls that earlier runs have saved. A run *claims* each of them at most once.

A call is identified by its name, its arguments and its count in its branch. Calls with one name and equal arguments
form a *series*. Parallel branches reach their calls in another order in each run, so each branch counts its own calls,
and is identified by its first call.
"""

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from operator import attrgetter
from typing import NamedTuple

from zhero._model.codec.step_record import CallId, CallKind, EntryOutcome, RecordEntry, digest_of_call

FIRST_CALL = b"*"
"""The end of the branch id that the first calls of all branches with one parent share."""
EARLY = b"--"
"""The branch id of the calls of `enqueue` and `send` that a job has made before it had a record."""
_NAMES = b"\n"
_DURATION = attrgetter("digest")

Series = tuple[CallKind, str, bytes]


def is_first(branch: bytes) -> bool:
    """Return whether a `CallId.branch` is that of first calls. The id of a branch has an even size."""
    return len(branch) % 2 == 1


class Request(NamedTuple):
    """A call as the code makes it. `CallId` describes the first fields.

    Attributes:
        module: For a step without the option `name`, the hash of its module. Two modules can have equal names.
        earlier_names: For a call of a renamed task, the names that the call had before.
        is_step: Whether the call is that of a function with `@zhero.step`.
    """

    kind: CallKind
    name: str
    digest: bytes
    module: bytes = b""
    earlier_names: tuple[str, ...] = ()
    is_step: bool = False

    @property
    def origin(self) -> bytes:
        """The `RecordEntry.origin` of the call. With the earlier names, the code of a rollback finds it too."""
        return self.module or b"".join([_NAMES + name.encode() for name in self.earlier_names])


class Replay:
    """The saved calls of a job, and which of them the current run has claimed. Any thread may use it."""

    def __init__(self, entries: Iterable[RecordEntry]) -> None:
        self.claim_count = 0
        self.saved: dict[CallId, list[RecordEntry]] = {}
        for entry in entries:
            self.saved.setdefault(entry.call, []).append(entry)
        self._lock = threading.RLock()
        self._counts = Counter[tuple[Series, bytes]]()
        self._claim_counts = Counter[bytes]()  # by branch
        self._new: set[CallId] = set()
        self._unclaimed = defaultdict[Series, dict[CallId, None]](dict)
        self._missing = dict.fromkeys(call for call, saved in self.saved.items() if must_be_reached(saved[-1]))
        self._early_counts = Counter(call[:3] for call in self.saved if call.branch == EARLY)  # of the unclaimed ones
        self._by_branch = defaultdict[bytes, list[CallId]](list)
        self._first_sleeps = defaultdict[bytes, deque[CallId]](deque)
        self._later_names = defaultdict[str, set[str]](set)
        for call, (first, *_) in self.saved.items():
            self._unclaimed[call[:3]][call] = None
            self._by_branch[call.branch].append(call)
            if _is_unnamed_sleep(call) and is_first(call.branch):
                self._first_sleeps[call.branch].append(call)
            for name in first.origin.split(_NAMES)[1:]:
                self._later_names[name.decode(errors="replace")].add(call.name)

    def entries_of(self, call: CallId) -> Sequence[RecordEntry]:
        """Return the entries that earlier runs have saved for a call, oldest first."""
        return self.saved.get(call, ())

    def has_unclaimed(self, series: Series) -> bool:
        return bool(self._unclaimed.get(series))

    def identify(self, request: Request, branch: bytes) -> CallId:
        """Count a call and return its identity, which is equal in every run. Claim its saved form if it has one."""
        with self._lock:
            series = self._series_of(request)
            self._counts[series, branch] += 1
            counted = CallId(*series, branch, self._counts[series, branch])
            if self.saved and (call := self._saved_form(request, counted)) is not None:
                return self._claim(call)
            while counted in self.saved or counted in self._new:
                counted = counted._replace(number=counted.number + 1)
            self._new.add(counted)
            return counted

    def claim_equal(self, request: Request, *, is_early: bool = False) -> CallId | None:
        """Claim a missing call of any branch that has the name and the arguments of a request."""
        with self._lock:
            series = self._series_of(request)
            calls = self._unclaimed.get(series, ()) if not is_early or self._early_counts[series] else ()
            for call in calls:
                if call in self._missing and (call.branch == EARLY) == is_early and self._has_module(call, request):
                    self._early_counts[series] -= is_early
                    return self._claim(call)
            return None

    def pair_sleeps(self, new: Iterable[CallId]) -> dict[CallId, CallId]:
        """Claim the saved forms of the sleeps with which some branches have begun, and return them by those sleeps.

        If they have the saved durations, the branches have only begun in another order. Otherwise they have jitter.
        """
        pairs, groups = dict[CallId, CallId](), defaultdict[bytes, list[CallId]](list)
        for call in new:
            if _is_unnamed_sleep(call) and is_first(call.branch):
                groups[call.branch].append(call)
        with self._lock:
            for branch, calls in groups.items():
                saved = [it for it in self._by_branch[branch] if _is_unnamed_sleep(it) and it in self._missing]
                del saved[len(calls) :]
                if sorted(map(_DURATION, calls)) == sorted(map(_DURATION, saved)):
                    calls.sort(key=_DURATION)
                    saved.sort(key=_DURATION)
                pairs |= zip(calls, map(self._claim, saved), strict=False)
        return pairs

    def first_missing(self, is_abandoned: Callable[[CallId], bool]) -> CallId | None:
        """Return the first saved call that the run has yet to reach, or None if its replay is complete."""
        with self._lock:
            while (call := next(iter(self._missing), None)) is not None and is_abandoned(call):
                del self._missing[call]
            return call

    def missing_waits(self) -> list[CallId]:
        with self._lock:
            waits = [call for call in self._missing if call.kind is not CallKind.STEP]
        return [call for call in waits if self.saved[call][-1].outcome is EntryOutcome.WAITING]

    def parent_of(self, branch: bytes) -> bytes:
        """Return the id of the branch that has started a saved branch, or that has started some first calls."""
        return branch.removesuffix(FIRST_CALL) if is_first(branch) else self._parents.get(branch, b"")

    @cached_property
    def _parents(self) -> dict[bytes, bytes]:
        return {digest_of_call(call): call.branch[: -len(FIRST_CALL)] for call in self.saved if is_first(call.branch)}

    def _series_of(self, request: Request) -> Series:
        names = request.name, *request.earlier_names, *self._later_names.get(request.name, ())
        return next(filter(self.has_unclaimed, [(request.kind, name, request.digest) for name in names]), request[:3])

    def _saved_form(self, request: Request, counted: CallId) -> CallId | None:
        branch = counted.branch
        # The duration of a sleep can have jitter, so its position identifies it.
        if _is_unnamed_sleep(counted) and is_first(branch):
            return self._saved_first_sleep(counted)
        if _is_unnamed_sleep(counted):
            for call in self._by_branch[branch][(position := self._claim_counts[branch]) : position + 1]:
                if _is_unnamed_sleep(call) and self._is_unclaimed(call):
                    return call
        return counted if self._is_unclaimed(counted) and self._has_module(counted, request) else None

    def _saved_first_sleep(self, counted: CallId) -> CallId | None:
        saved = self._first_sleeps[counted.branch]
        if not saved or not self._is_unclaimed(call := saved.popleft()):
            return None
        if call.digest == counted.digest or all(
            it.branch != call.branch for it in self._unclaimed.get(counted[:3], ())
        ):
            return call
        self._missing[call] = None  # The sleep may be that of another branch, so it must wait for `pair_sleeps`.
        return None

    def _has_module(self, call: CallId, request: Request) -> bool:
        origin = self.saved[call][0].origin
        return not origin or origin.startswith(request.module)

    def _is_unclaimed(self, call: CallId) -> bool:
        return call in self._unclaimed.get(call[:3], ())

    def _claim(self, call: CallId) -> CallId:
        del self._unclaimed[call[:3]][call]
        self._missing.pop(call, None)
        self._claim_counts[call.branch] += 1
        self.claim_count += 1
        return call


def must_be_reached(last: RecordEntry) -> bool:
    """Return whether every run makes the call with this last entry. A replay can cancel a parallel branch sooner."""
    return last.outcome is not EntryOutcome.CANCELLED or not last.call.branch


def _is_unnamed_sleep(call: CallId) -> bool:
    return call.kind is CallKind.SLEEP and not call.name
