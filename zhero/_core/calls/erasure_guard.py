"""The effect of erasures on new jobs (see `_model/rules/erasures.py`)."""

from zhero._model.rules.erasures import Erasures, keys_matching
from zhero._model.rules.merged_enqueues import own_carried
from zhero._model.schema.erasures import REFUSAL_MS, EraseJobs
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.requests import Enqueue, Refusal, Refused

from ..membership.member_list import MemberList

BEING_ERASED = Refused(Refusal.QUEUE_FULL, "the jobs with these tags are being erased")


class ErasureGuard:
    """Refuses new jobs while their erasure is in progress, and protects those that follow it."""

    def __init__(self, member_list: MemberList) -> None:
        self._member_list = member_list
        self._refused_until_ms: dict[bytes, int] = {}  # by key; replaced as a whole, because other threads read it

    def handle_query(self, call: EraseJobs, now_ms: int) -> None:
        """Begin, extend or end the refusal of the jobs that a query erases."""
        refused = self._refused_until_ms | dict.fromkeys(call.keys, (now_ms + REFUSAL_MS) * call.refuses_jobs)
        self._refused_until_ms = {key: until_ms for key, until_ms in refused.items() if until_ms > now_ms}

    def is_being_erased(self, carried: CarriedHeaders, now_ms: int) -> bool:
        """Return whether an erasure in progress matches the tags among these headers."""
        refused = self._refused_until_ms
        return bool(refused) and any(refused.get(key, 0) > now_ms for key in keys_matching(carried))

    def after_erasures(self, call: Enqueue, now_ms: int) -> Enqueue | None:
        """Return a call whose jobs no earlier erasure removes, or None while one is in progress. Any thread may ask."""
        members = self._member_list
        erasures = members.overrides.erasures
        if not ((call.carried or call.keyed) and (erasures or self._refused_until_ms)):
            return call
        if any(self.is_being_erased(carried, now_ms) for carried in own_carried(call) or [call.carried]):
            return None
        return erasures.spare(call, members.time.wall_ms(now_ms))

    def without_erased(self, call: Enqueue) -> Enqueue | None:
        """Return a call from an inbox or an outbox without the jobs that certainly precede an erasure."""
        # The time of the call is from an unknown clock, and proves nothing. A generated id can be erased only after the
        # call that has returned it. The reader of an inbox shares the writer's clock, and applies all erasures itself.
        return call if call.keyed else Erasures(by_job=self._member_list.overrides.erasures.by_job).rest_of(call, 0)
