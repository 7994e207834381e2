"""Find the saved form of a sleep without a name.

Its duration can have jitter, or change in a deploy. The sleep is therefore identified by its *anchor*, which is the
previous call of its branch. The duration decides only if a deploy has changed the calls before the sleep.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import cached_property

from ..codec.step_record import CallId, CallKind, EntryOutcome, digest_of_call
from ..diagnostics.logger import LOG
from ..runtime.execution.context import RUNNING
from ..runtime.execution.slots import describe_job
from .replay import RANKS, Replay, is_first

_ANCHORED = b"@"
_INSERTED = (
    "a deploy has added a sleep that looks like one of the saved ones, which would have to start again. Give the new "
    "sleep a `name`, and retry the job"
)
_STARTED = (
    "! %s starts a sleep that no earlier run had, although a saved one is unfinished. If a deploy changes both the "
    "duration of a sleep and the call before it, the sleep starts again unless it has a `name`"
)


class UnnamedSleeps:
    """The saved sleeps of a job, and where each branch of the run is among them."""

    def __init__(self, replay: Replay) -> None:
        self.replay = replay
        self.by_anchor: defaultdict[bytes, list[CallId]] = defaultdict(list)
        self.requested: defaultdict[bytes, list[bytes]] = defaultdict(list)  # the durations in this run, by anchor
        self.replaced: set[bytes] = set()  # the saved durations that a sleep with another duration has claimed
        self._by_branch: defaultdict[bytes, list[CallId]] = defaultdict(list)
        self._positions: dict[CallId, int] = {}  # in `_by_branch`
        self._passed: dict[bytes, int] = {}  # how many saved calls precede each branch's last wait in this run
        self._previous: dict[bytes, CallId] = {}
        self._borrowers: set[bytes] = set()
        for call, entries in replay.saved.items():
            earlier = self._by_branch[call.branch]
            if _is_unnamed_sleep(call):  # zhero 0.4.0 has saved no anchors.
                self.by_anchor[entries[0].origin or _anchor(call.branch, *earlier[-1:])].append(call)
            self._positions[call] = len(earlier)
            earlier.append(call)

    def anchor_of(self, branch: bytes) -> bytes:
        return _anchor(branch, self._previous.get(branch))

    def note_call(self, branch: bytes, call: CallId) -> None:
        """Record that a branch has made a call of any kind."""
        self._previous[branch] = call
        if call in self._positions and (_is_unnamed_sleep(call) or call.kind is CallKind.MESSAGE):
            self._passed[call.branch] = self._positions[call] + 1

    def may_have_moved(self, call: CallId, branch: bytes) -> bool:
        """Return whether a saved sleep with another anchor can be the next sleep of a branch."""
        if is_first(call.branch):
            return True
        if self._positions[call] < self._passed.get(call.branch, 0):  # A deploy has removed it.
            return False
        anchor, previous = self._anchors.get(self.replay.entries_of(call)[0].origin), self._previous.get(branch)
        is_in_later_round = anchor and previous and anchor[:2] == previous[:2] and self.replay.is_unclaimed(anchor)
        return not is_in_later_round

    @cached_property
    def _anchors(self) -> dict[bytes, CallId]:
        return {_anchor(b"", call): call for call in self.replay.saved}

    def borrow(self, branch: bytes) -> CallId | None:
        """Return the next saved sleep of a branch, for a sleep that fits no anchor and no duration.

        The job has passed this point before, so the sleep must not start. It claims nothing, because a deploy may have
        added it before the true sleep.
        """
        for call in self.ahead_of(branch):
            # A deploy may have removed the unfinished sleep, and a later one must not be cut short. In a loop, the
            # earlier rounds show that the sleep is still there.
            if branch in self._borrowers or self.replay.entries_of(call)[-1].outcome is not EntryOutcome.WAITING:
                self._borrowers.add(branch)
                return call
        return None

    def ahead_of(self, branch: bytes) -> Iterator[CallId]:
        calls, is_unclaimed = self._by_branch[branch], self.replay.is_unclaimed
        for position in range(self._passed.get(branch, 0), len(calls)):
            checked = calls[position : position + (1 if branch in self._borrowers else 2)]
            if _is_unnamed_sleep(calls[position]) and all(map(is_unclaimed, checked)):
                yield calls[position]


def _is_unnamed_sleep(call: CallId) -> bool:
    return call.kind is CallKind.SLEEP and not call.name


def _anchor(branch: bytes, previous: CallId | None = None) -> bytes:
    # The id of a branch is the digest of its first call.
    return _ANCHORED + (branch if previous is None or is_first(branch) else digest_of_call(previous))


class SleepMatch:
    """Implements `Match`. `counted` is the identity of the sleep if the code and its duration have not changed."""

    def __init__(self, sleeps: UnnamedSleeps, counted: CallId) -> None:
        self._sleeps, self._replay = sleeps, sleeps.replay
        self._counted = counted
        self._is_first = is_first(counted.branch)
        self._anchor = sleeps.anchor_of(counted.branch)
        # Only the first calls of parallel branches share an anchor.
        self._saved, self._requested = sleeps.by_anchor[self._anchor], sleeps.requested[self._anchor]
        self._position = len(self._requested)
        self._requested.append(counted.digest)

    def _by_anchor(self) -> CallId | None:
        return next(filter(self._replay.is_unclaimed, self._saved[self._position : self._position + 1]), None)

    def _by_duration(self) -> CallId | None:
        branch = self._counted.branch
        calls = [
            call for call in self._replay.unclaimed(self._counted[:3]) if self._sleeps.may_have_moved(call, branch)
        ]
        return min(calls, key=lambda call: call.branch != branch, default=None)

    def is_contested(self) -> bool:
        call = self._by_anchor() or self._by_duration()
        return call is not None and (self._is_first or call.branch != self._counted.branch)

    def claim(self, rank: int) -> CallId | None:
        if (call := self._find(rank)) is None:
            return self._sleeps.borrow(self._counted.branch) if rank == RANKS[-1] and not self._is_first else None
        if call.digest != self._counted.digest:
            self._sleeps.replaced.add(call.digest)
        return self._replay.claim(call)

    def _find(self, rank: int) -> CallId | None:
        call = self._by_anchor()
        match rank:
            case 0:
                if self._replay.is_unclaimed(self._counted) and not self._replay.entries_of(self._counted)[0].origin:
                    return self._counted  # the rule of zhero 0.4.0, which has saved it
                return (
                    call if call is not None and (not self._is_first or call.digest == self._counted.digest) else None
                )
            case 1:  # Parallel branches with the same durations as before have only started in another order.
                saved, requested = {item.digest for item in self._saved}, {*self._requested}
                return self._by_duration() if saved <= requested or requested <= saved else None
            case 2:
                return call
            case _:
                return self._by_duration()

    def conflict(self, claimed: CallId | None) -> str | None:
        is_in_the_past = claimed is None and self._replay.is_behind(self._counted.branch)
        if is_in_the_past and self._counted.digest in self._sleeps.replaced:
            return _INSERTED
        if claimed is None and not self._is_first and any(self._sleeps.ahead_of(self._counted.branch)):
            LOG.warning(_STARTED, describe_job(RUNNING.get().run))
        return None

    def origin(self) -> bytes:
        return self._anchor
