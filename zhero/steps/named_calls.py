"""Find the saved form of a step, of a `receive`, or of a sleep with a name.

Two objects, or two modules, can make calls of one series. The `Callee` of a call tells them apart. But an object can
also change between runs, so a call that fits no saved callee still gets the saved call with its count. If the true
callee of that saved call appears later in the run, the job fails.
"""

from collections.abc import Iterator
from functools import lru_cache

from ..codec.step_record import CallId
from ..diagnostics.logger import LOG
from .callees import Callee, StepFunction
from .replay import Replay, Request, Series, is_first

_DISPLACED = (
    "step {name} is called with equal arguments on several objects or functions, which differ from those of an earlier "
    "run. Nothing has run again. If a deploy has added a call, make it through a step with another `name`, and retry "
    "the job. To keep such calls apart in new jobs, list `self` in `key=`, or pass what differs as an argument"
)


class NamedCalls:
    """The relation between the callees of one run and those of the saved calls."""

    def __init__(self, replay: Replay) -> None:
        self.replay = replay
        # A changed object keeps its saved description in new calls, so that it has only one in the record.
        self.aliases: dict[tuple[str, Callee], Callee] = {}
        self.taken: set[tuple[Series, object]] = set()  # the saved callees and states whose calls another has got
        self.reordered: dict[tuple[Series, Callee], bytes] = {}  # the result that a callee has got out of turn
        self.old_claims: dict[Series, Callee] = {}  # the first callee that has claimed a call of zhero 0.4.0

    def callee_of(self, call: CallId) -> Callee:
        return Callee.unpack(self.replay.entries_of(call)[0].origin)

    def unclaimed_calls_of(self, function: StepFunction) -> Iterator[CallId]:
        calls = self.replay.unclaimed_steps(function.name)
        return (call for call in calls if not function.is_other_step(self.callee_of(call).module))


class NamedMatch:
    """Implements `Match`. `counted` is the identity of the call if the code has not changed."""

    def __init__(self, calls: NamedCalls, request: Request, counted: CallId) -> None:
        self._calls, self._replay = calls, calls.replay
        self._function, self._callee = request.function, request.callee
        self._counted = counted
        self._is_displaced = any(
            (counted[:3], item) in calls.taken for item in (self._callee, self._callee.state, self._callee.outline)
        )

    def _wanted(self) -> Callee:
        return self._calls.aliases.get((self._counted.name, self._callee), self._callee)

    def _is_possible(self, call: CallId) -> bool:
        return self._function is None or self._function.could_have_saved(self._calls.callee_of(call), self._callee)

    def _has_same_object(self, call: CallId) -> bool:
        saved = self._calls.callee_of(call)
        return bool(saved.module) and saved.state == self._wanted().state

    def _has_same_outline(self, call: CallId) -> bool:
        saved = self._calls.callee_of(call)
        return bool(saved.module) and saved.outline == self._wanted().outline

    def _candidates(self) -> Iterator[CallId]:
        return filter(self._is_possible, self._replay.unclaimed(self._counted[:3]))

    def is_contested(self) -> bool:
        branch = self._counted.branch
        return any(is_first(branch) or call.branch != branch for call in self._candidates())

    def claim(self, rank: int) -> CallId | None:
        if (call := self._find(rank)) is not None:
            self._note_claim(self._replay.claim(call))
        return call

    def _find(self, rank: int) -> CallId | None:
        counted = self._counted
        has_counted = self._replay.is_unclaimed(counted) and self._is_possible(counted)
        match rank:
            case 0:
                is_known = has_counted and self._calls.callee_of(counted).module
                return counted if has_counted and (not is_known or self._has_same_object(counted)) else None
            case 1:  # The objects come in another order, or a deploy has moved the call to another branch.
                return self._nearest(filter(self._has_same_object, self._candidates()))
            case 2:  # Only the object's lists have changed.
                return counted if has_counted and self._has_same_outline(counted) else None
            case 3:
                return self._nearest(filter(self._has_same_outline, self._candidates()))
            case 4:  # The object has changed.
                return counted if has_counted else None
            case _:
                return self._nearest(self._candidates())

    def _nearest(self, calls: Iterator[CallId]) -> CallId | None:
        return min(calls, key=lambda call: call.branch != self._counted.branch, default=None)

    def _note_claim(self, call: CallId) -> None:
        series, saved, result = call[:3], self._calls.callee_of(call), self._replay.entries_of(call)[-1].data
        if not saved.module:
            self._calls.old_claims.setdefault(series, self._callee)
            return
        self._calls.aliases.setdefault((call.name, self._callee), saved)
        if saved.state != self._callee.state:
            self._calls.taken.add((series, saved.state if saved.outline == self._callee.outline else saved.outline))
            # The run has taken one changed object for two reordered ones, and has exchanged their results.
            self._is_displaced |= self._calls.reordered.get((series, self._callee), result) != result
            if self._function is not None and not self._function.has_key:
                _warn_once(call.name)
        elif saved != self._callee:
            self._calls.taken.add((series, saved))
        if call != self._counted and saved.outline == self._callee.outline:
            self._calls.reordered[series, self._callee] = result

    def conflict(self, claimed: CallId | None) -> str | None:
        # zhero 0.4.0 has saved no callees, so it is unknown which of two has made its call.
        is_shared = self._calls.old_claims.get(self._counted[:3], self._callee) != self._callee
        is_unknown = claimed is None and is_shared and self._replay.is_behind(self._counted.branch)
        return _DISPLACED.format(name=self._counted.name) if self._is_displaced or is_unknown else None

    def origin(self) -> bytes:
        return self._wanted().pack()


@lru_cache(maxsize=1_000)
def _warn_once(name: str) -> None:
    LOG.warning(
        "! step %s has returned a saved result, although its object, its closure or the class of an argument differs "
        "from the earlier run. State what identifies a call with `key=`, which can list `self`",
        name,
    )
