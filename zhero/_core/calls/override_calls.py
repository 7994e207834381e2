"""The handlers of the calls that set, reset and list the overrides of limits."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from zhero._model.rules.overrides import own_limit_name, split_name, supports_rate, with_override
from zhero._model.rules.validation import LIMIT_NAME_MAX, is_valid_override
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.effects import Caller
from zhero._model.schema.limits import DURATION_MAX_MS, OVERRIDE_KEY_MAX_BYTES, OVERRIDES_MAX_COUNT
from zhero._model.schema.members import Incarnation
from zhero._model.schema.overrides import NO_KEY, LimitOverride, ListOverrides, OverrideList, SetLimit
from zhero._model.schema.requests import PeerResponse, Refusal, Refused, estimate_answer_bytes

from ..effects.buffer import EffectBuffer
from ..failover.owner import Ownership
from ..membership.member_list import MemberList
from ..membership.overrides import key_of
from ..replication.log import LocalShards
from .cluster_calls import ClusterCalls
from .override_upkeep import OverrideUpkeep
from .override_usage import list_overrides, measure
from .replies import Replies
from .wait_reasons import WaitExplainer


@dataclass(eq=False, repr=False)
class OverrideCalls:
    """Handles `SetLimit` on the member that receives it, and `ListOverrides` together with the owner.

    Args:
        new_explainer: Creates the object that counts the waiting jobs for one answer.
    """

    _member_list: MemberList
    _shards: LocalShards
    _ownership: Ownership
    _upkeep: OverrideUpkeep
    _cluster_calls: ClusterCalls
    _replies: Replies
    _effects: EffectBuffer
    _new_explainer: Callable[[], WaitExplainer]

    def __post_init__(self) -> None:
        self._table = self._member_list.overrides

    # --- changing -----------------------------------------------------------------------------------------------------

    def set_limit(self, caller: Caller, call: SetLimit, now_ms: int) -> None:
        """Replace or remove an override, and reply when every member has the change."""
        if self._cluster_calls.is_confirming(caller):  # The client has resent a call that is in progress.
            return
        update = self._make_update(call, self._member_list.time.wall_ms(now_ms))
        if (refused := self._check(call, update)) is not None:
            self._replies.send(caller, refused)
            return
        is_done = not call.is_reset or self._table.active(key_of(update)) is not None
        # A reset is stored even if this node knows no override, because an absent member may have one.
        self._upkeep.publish([update], now_ms)
        if is_done:
            self._upkeep.report(update, now_ms)
        self._cluster_calls.confirm_change(caller, now_ms, is_done=is_done)

    def _make_update(self, call: SetLimit, wall_ms: int) -> LimitOverride:
        name = self._table.current_name(call.name)
        update = LimitOverride(name, self._upkeep.declared.current_key(name, call.key), is_reset=call.is_reset)
        update = replace(update, at_ms=self._table.next_version(key_of(update), wall_ms))
        if call.is_reset:
            return update
        update = replace(update, running=call.running, starts=call.starts, per_ms=call.per_ms, burst=call.burst)
        return replace(update, until_ms=wall_ms + call.for_ms if call.for_ms else 0)

    def _check(self, call: SetLimit, update: LimitOverride) -> Refused | None:
        if problem := _why_invalid(call, update):
            return Refused(Refusal.PARAMS_INVALID, problem)
        is_replacement = self._table.active(key_of(update)) is not None
        if call.is_reset and is_replacement:  # even if a deploy has removed the limit
            return None
        if (refused := self._check_limit(update)) is not None or call.is_reset:
            return refused
        if not is_replacement and self._is_full():
            text = f"the cluster already has the maximum of {OVERRIDES_MAX_COUNT} overrides: reset some of them first"
            return Refused(Refusal.OVERRIDE_REFUSED, text)
        return None

    def _is_full(self) -> bool:
        return self._table.active_count >= OVERRIDES_MAX_COUNT and self._table.listed_count >= OVERRIDES_MAX_COUNT

    def _check_limit(self, update: LimitOverride) -> Refused | None:
        """Return the refusal of a record whose limit does not exist, or cannot have its key or values."""
        declared, task = self._upkeep.declared, split_name(update.name)[0]
        if (limit := declared.get(update.name)) is not None:
            general = None if update.key == NO_KEY else self._table.of_limits.get(update.name)
            problem = _why_unsuitable(update, with_override(limit, general))
            return Refused(Refusal.PARAMS_INVALID, f"cannot override {update.name!r}: {problem}") if problem else None
        if task in declared.policies and update.name == own_limit_name(task):
            text = f"cannot limit the task {task}: a broadcast task or a task of zhero itself can have no limit"
            return Refused(Refusal.PARAMS_INVALID, text)
        if self._member_list.awaits_task_tables:  # A member that has just joined may have the limit.
            return None
        return Refused(Refusal.UNKNOWN_LIMIT, f"no task has a limit named {update.name!r}: see `zhero limits`")

    # --- listing ------------------------------------------------------------------------------------------------------

    def list_page(self, caller: Caller, call: ListOverrides, now_ms: int) -> None:
        """Reply with a page of overrides. Only the owner knows their use, so it is asked if it can answer."""
        page, incarnation = self._own_page(call, now_ms), self._ownership.owner
        owner = None if incarnation is None else self._member_list.get(incarnation)
        if owner is None:
            page.unreachable = ["the owner"]
        elif owner is not self._member_list.local:
            self._cluster_calls.gather.start(caller, replace(call, member=owner.incarnation), page, now_ms)
            return
        self._replies.send(caller, page)

    def answer_member(self, sender: Incarnation, ref: int, call: ListOverrides, now_ms: int) -> None:
        page = self._own_page(call, now_ms)
        self._effects.send_reliable(sender, PeerResponse(ref, page), estimate_answer_bytes(page))

    def _own_page(self, call: ListOverrides, now_ms: int) -> OverrideList:
        page, values = list_overrides(call, self._table, self._upkeep.declared)
        if self._shards.delayed is not None:
            measure(page, values, self._shards.delayed.shard, self._new_explainer(), now_ms)
        return page


def _why_invalid(call: SetLimit, update: LimitOverride) -> str:
    """Return why no limit can have this override, or ""."""
    if not 0 < len(update.name) <= LIMIT_NAME_MAX:
        return f"the name of a limit has from 1 to {LIMIT_NAME_MAX} characters"
    if len(update.key) > OVERRIDE_KEY_MAX_BYTES:
        return f"the key of an override can have at most {OVERRIDE_KEY_MAX_BYTES} bytes when it is encoded"
    if not (call.is_reset or call.running or call.starts or call.burst):
        return "an override needs running=..., rate=... or burst=...; to remove an override, reset it"
    if not (0 <= call.for_ms <= DURATION_MAX_MS and is_valid_override(update)):
        return "cannot override the limit: a value or the duration is out of range"
    return ""


def _why_unsuitable(update: LimitOverride, limit: LimitSpec) -> str:
    """Return why `limit` cannot have the key or the values of `update`, or ""."""
    if update.key != NO_KEY and not limit.by:
        return "it is not a per-key limit, so leave out the key"
    if limit.in_order and update.running > 1:
        return "`in_order` runs one job at a time, so `running` must be 1"
    if (update.starts or update.burst) and not supports_rate(limit):
        return f"{f'a limit per {limit.per}' if limit.per else 'the setting max_running'} supports only `running`"
    if update.burst and not (update.starts or limit.starts):
        return "it has no rate, so `burst` requires `rate`"
    return ""
