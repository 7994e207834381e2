"""The reference model of overrides, which derives the values of a limit from the calls alone.

Of several calls for one limit and key, the last one wins. Calls that overlap, or that are closer together than the wall
clocks of two nodes agree, can win in either order. The model therefore returns every state that is possible.
"""

from dataclasses import dataclass, replace

from zhero._model.schema.constraints import LimitSpec, PoolKey
from zhero._model.schema.overrides import NO_KEY, SetLimit

NEVER_US = 1 << 60
NO_OVERRIDE = SetLimit("")
"""The state in which the values in the code apply."""


@dataclass(slots=True)
class OverrideCall:
    """One call that sets or resets an override.

    Attributes:
        latest_us: The latest time at which the node can have handled the call.
        confirmed_us: The time of a reply by which all members had the change, or `NEVER_US`.
    """

    call: SetLimit
    at_us: int
    latest_us: int
    confirmed_us: int = NEVER_US


class OverrideModel:
    """The calls of one simulation, and the states that they allow.

    Args:
        clock_error_us: How much the wall clocks of two nodes can differ.

    Attributes:
        calls: The calls for each limit and key, oldest first.
    """

    def __init__(self, clock_error_us: int) -> None:
        self._clock_error_us = clock_error_us
        self.calls: dict[PoolKey, list[OverrideCall]] = {}

    def last_confirmed(self, key: PoolKey, before_us: int) -> OverrideCall | None:
        return next((item for item in reversed(self.calls.get(key, [])) if item.confirmed_us < before_us), None)

    def states(self, key: PoolKey, since_us: int, now_us: int) -> list[SetLimit]:
        """Return the overrides that a member may have had at some time from `since_us` to `now_us`."""
        calls, last = self.calls.get(key, []), self.last_confirmed(key, since_us)
        states = [NO_OVERRIDE] if last is None else []
        for item in calls:
            if last is not None and item.latest_us < last.at_us - self._clock_error_us:
                continue
            lasts_us = 1000 * item.call.for_ms or NEVER_US
            if item.call.is_reset or now_us >= item.at_us + lasts_us - self._clock_error_us:
                states.append(NO_OVERRIDE)
            if not item.call.is_reset and since_us <= item.latest_us + lasts_us + self._clock_error_us:
                states.append(item.call)
        return states

    def loosest(self, limit: LimitSpec, key: bytes, since_us: int, now_us: int) -> LimitSpec:
        """Return the highest values that one key of a limit may have had from `since_us` to `now_us`."""
        of_limit = self.states((limit.name, NO_KEY), since_us, now_us)
        of_key = [NO_OVERRIDE] if key == NO_KEY else self.states((limit.name, key), since_us, now_us)
        limits = [_layered(limit, whole, single) for whole in of_limit for single in of_key]
        running, starts = [item.running for item in limits], [item.starts for item in limits]
        has_one_rate = all(starts) and len({item.per_ms for item in limits}) == 1
        return replace(
            limit,
            running=max(running) if all(running) else 0,
            starts=max(starts) if has_one_rate else 0,
            per_ms=limits[0].per_ms,
            burst=max(item.burst for item in limits),
        )


def _layered(limit: LimitSpec, whole: SetLimit, single: SetLimit) -> LimitSpec:
    rate = single if single.starts else whole if whole.starts else limit
    running, burst = single.running or whole.running or limit.running, single.burst or whole.burst or limit.burst
    return replace(limit, running=running, starts=rate.starts, per_ms=rate.per_ms, burst=burst)
