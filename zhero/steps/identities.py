"""Give each call of a run its identity, and enforce that saved work never repeats.

Whether a saved call is still needed shows only when the other branches have replayed all that they can. A call that is
in doubt therefore waits until the replay is *stalled*.
"""

import asyncio
import time
from collections.abc import Generator
from contextlib import contextmanager

from ..codec.step_record import CallId, CallKind
from ..errors import StepChanged
from .branches import SETTLE_S, JobTasks, current_branch, settle
from .callees import StepFunction
from .named_calls import NamedCalls, NamedMatch
from .order import ReplayOrder
from .pauses import LATE_TURN_S
from .replay import RANKS, Match, Replay, Request
from .semaphores import acquire_again, release_contended
from .state import RunState
from .suspension import find_work, has_imminent_timeout
from .unnamed_sleeps import SleepMatch, UnnamedSleeps
from .waits import Waits

LATE_BRANCH_S = 10.0
"""How long a branch that works outside steps may take to reach a saved call, beyond twice its earlier time."""
_UNKNOWN_AGE_S = 30

_CHANGED = (
    "step {name} was called with other arguments, on another object, from another module or in another order than in "
    "an earlier run. Nothing has run again, and the job's saved call {number} was not reached. If an argument can "
    "change, such as a timestamp, compute it in a step or leave it out with `key=`. A step must not modify its "
    "arguments. If a deploy has added this call before a saved one, give it another step; if it has changed the "
    "parameters, restore them; if it has moved the step, pass `name={name!r}`. Then retry the job"
)


class Identities:
    """The identities of the calls of one run. Any thread may use it."""

    def __init__(self, state: RunState, replay: Replay, order: ReplayOrder, waits: Waits) -> None:
        self._state, self._replay, self._order, self._waits = state, replay, order, waits
        self._named = NamedCalls(replay)
        self._sleeps = UnnamedSleeps(replay)
        self._contestants: dict[Match, object] = {}  # each with its branch, in the order of their calls
        self._claims: dict[Match, CallId | None] = {}  # the results that the contestants have not fetched
        self._held: set[object] = set()  # the branches that wait for the replay of all others
        self._new_callers: set[object] = set()  # those of them that are in `require_replayed`
        self._released: dict[object, object] = {}  # what each of those has released meanwhile
        self._inspect_at = {False: 0.0, True: 0.0}

    async def identify(self, request: Request, branch: bytes) -> tuple[CallId, bytes]:
        """Return the identity of a call, and the origin for its entries. Claim its saved form if it has one."""
        with self._replay.lock:
            counted = self._replay.count(request[:3], branch)
            is_named = request.kind is not CallKind.SLEEP or request.name
            match = NamedMatch(self._named, request, counted) if is_named else SleepMatch(self._sleeps, counted)
            claimed = match.claim(RANKS[0])
        if claimed is None and self._replay.saved:
            claimed = await self._contest(match)
        with self._replay.lock:
            if (conflict := match.conflict(claimed)) is not None:
                self._state.fail(StepChanged(conflict))
            call = claimed or self._replay.add_new(counted)
            self._sleeps.note_call(branch, call)
            return call, match.origin()

    async def _contest(self, match: Match) -> CallId | None:
        """Claim the best saved call that fits, once no other branch can have a better claim."""
        with self._replay.lock:
            self._contestants[match] = current_branch()
        try:
            with self._state.busy(), self._order.patience():
                while self._is_undecided(match):
                    if await self._is_stalled(LATE_TURN_S, is_contest=True):
                        self._decide([*self._contestants])
            return self._claims[match]
        finally:
            with self._replay.lock:
                self._contestants.pop(match, None)
                self._claims.pop(match, None)

    def _is_undecided(self, match: Match) -> bool:
        with self._replay.lock:
            if match in self._contestants and not match.is_contested():
                self._decide([match])
            return match in self._contestants

    def _decide(self, matches: list[Match]) -> None:
        with self._replay.lock:
            matches = [match for match in matches if self._contestants.pop(match, None) is not None]
            for rank in RANKS:
                for match in matches:
                    self._claims[match] = self._claims.get(match) or match.claim(rank)

    async def require_replayed(self, call: CallId, function: StepFunction) -> None:
        """Return when all saved calls of a step are claimed, so that the new `call` cannot be a changed one.

        Fail the job if no branch can claim them any more.
        """
        branch = current_branch()
        self._new_callers.add(branch)
        try:
            with self._holding():
                while (saved := self._first_unclaimed(function)) is not None:
                    if await self._is_out_of_reach(saved, call):
                        number = [*self._replay.saved].index(saved) + 1
                        self._state.fail(StepChanged(_CHANGED.format(name=call.name, number=number)))
        finally:
            self._new_callers.discard(branch)
            if (semaphore := self._released.pop(branch, None)) is not None:
                await acquire_again(semaphore)

    async def _is_out_of_reach(self, saved: CallId, new: CallId) -> bool:
        if not (saved.branch or new.branch):  # The task itself makes both calls, and now waits in the new one.
            return True
        age_s = self._replay.entries_of(saved)[0].reached_after_s
        limit_s = LATE_BRANCH_S + 2 * (_UNKNOWN_AGE_S if age_s is None else age_s)
        progress = len(self._released), self._replay.claim_count
        is_stalled = await self._is_stalled(limit_s)
        if self._replay.claim_count == progress[1] and (is_stalled or current_branch() not in self._released):
            await self._state.inspector.ask(self._release_semaphores, None)
        return is_stalled and progress == (len(self._released), self._replay.claim_count)

    def _release_semaphores(self, tasks: JobTasks) -> None:
        self._released |= release_contended(tasks, self._new_callers - self._released.keys())

    async def await_stall(self) -> None:
        """Return when the other branches have replayed their outcomes, or cannot go on."""
        with self._holding():
            await settle()
            while not (self._order.is_finished or await self._is_stalled(LATE_TURN_S)):
                pass

    @contextmanager
    def _holding(self) -> Generator[None]:
        self._held.add(branch := current_branch())
        try:
            with self._state.busy():
                yield
        finally:
            self._held.discard(branch)

    def _first_unclaimed(self, function: StepFunction) -> CallId | None:
        with self._replay.lock:
            return next(
                (call for call in self._named.unclaimed_calls_of(function) if not self._is_abandoned(call)), None
            )

    def _is_abandoned(self, call: CallId) -> bool:
        """Return whether the task has cancelled the branch of a saved call, which a replay can do sooner."""
        owner = self._state.owners.get(call.branch)
        return isinstance(owner, asyncio.Task) and owner.cancelled()

    async def _is_stalled(self, limit_s: float, *, is_contest: bool = False) -> bool:
        """Let the other branches run briefly, and return whether none of them can claim a further call.

        Args:
            limit_s: The age of the run from which branches that work outside steps are no longer awaited.
            is_contest: Whether the caller is a contestant. Other branches may await the turn of the contested call.
        """
        claim_count = self._replay.claim_count
        await settle()
        self._state.require_open()
        replaying = [*self._contestants.copy().values(), *self._order.waiting_branches()]
        if claim_count != self._replay.claim_count or self._claims or (replaying and not is_contest):
            return False
        if self._state.age_s() >= limit_s:
            return True
        if (now := time.monotonic()) < self._inspect_at[is_contest]:  # Another branch has just looked.
            return False
        self._inspect_at[is_contest] = now + SETTLE_S
        if is_contest and await has_imminent_timeout(self._state, replaying):
            return True
        blocked = {*replaying, *self._held.copy(), *self._waits.branches()}
        return await find_work(self._state, blocked) is None and claim_count == self._replay.claim_count
