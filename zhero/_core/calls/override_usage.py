"""The description of overrides for users: the values in the code, the effective values, and the current use."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from zhero._model.rules.codec import Codec
from zhero._model.rules.overrides import can_gain_limit, own_limit_name, split_name, with_override
from zhero._model.rules.policies import Policies, pool_value
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.limits import OVERRIDES_PAGE_COUNT
from zhero._model.schema.overrides import NO_KEY, LimitOverride, ListOverrides, OverrideList, OverrideUsage
from zhero._model.schema.waits import LimitUsage

from ..dispatch.primary.limit_pauses import HIDDEN_VALUE
from ..membership.overrides import Overrides, key_of
from ..shard.shard import Shard
from .wait_reasons import WaitExplainer, limit_usage


class DeclaredLimits:
    """The limits that the code declares, by name.

    Attributes:
        policies: The policies of the tasks without the overrides.
        key_forms: For each per-key limit, the path and the shape of its keys in each task that has it.
    """

    def __init__(self, policies: Policies, codec: Codec) -> None:
        self.policies = policies
        self._codec = codec
        self.key_forms: dict[str, dict[tuple[str, bytes | None], None]] = {}
        self._by_name: dict[str, LimitSpec] = {}
        self._with_sensitive_keys: set[str] = set()
        for policy in policies.values():
            for limit in policy.limits:
                # A shared limit can have keys in only some of its tasks.
                if limit.by or limit.name not in self._by_name:
                    self._by_name[limit.name] = limit
                if limit.by:
                    self.key_forms.setdefault(limit.name, {})[limit.by, policy.shape] = None
                if limit.by.partition(".")[0] in policy.sensitive:
                    self._with_sensitive_keys.add(limit.name)

    def get(self, name: str) -> LimitSpec | None:
        """Return a limit, or None if there is none. The own limit of a task that declares none has no values."""
        if name in self._by_name:
            return self._by_name[name]
        task = split_name(name)[0]
        is_own = task in self.policies and name == own_limit_name(task)
        return LimitSpec(name) if is_own and can_gain_limit(task, self.policies[task]) else None

    def current_key(self, name: str, key: bytes) -> bytes:
        """Return the key that the jobs with this value have. Tasks that share the limit may have several types."""
        keys = [self._codec.convert_key(key, *form) for form in self.key_forms.get(name, ()) if key != NO_KEY]
        return key if key in keys else min(keys, default=key)

    def orphans(self, table: Overrides) -> list[str]:
        """Return the names of the limits with overrides that apply to no job, because the code has changed."""
        names = table.listed_names()
        return [name for name in names if not (name in self.key_forms if name in table.of_keys else self.get(name))]

    def hides_key(self, override: LimitOverride) -> bool:
        # Without the parameter in the code, nothing shows whether its values are sensitive.
        limit = self._by_name.get(override.name)
        return override.key != NO_KEY and (limit is None or not limit.by or limit.name in self._with_sensitive_keys)

    def redact(self, override: LimitOverride) -> LimitOverride:
        """Return an override in the form that may be shown."""
        return replace(override, key=HIDDEN_VALUE) if self.hides_key(override) else override


def usage_with_overrides(shard: Shard, table: Overrides, declared: DeclaredLimits, now_ms: int) -> list[LimitUsage]:
    """Return the use and the overrides of every limit that a task has. `shard` must be the delayed shard."""
    usages = limit_usage(shard, now_ms)
    for usage in usages if table.active_count else ():
        name = usage.limit.name
        usage.override, usage.key_override_count = table.of_limits.get(name), len(table.of_keys.get(name, ()))
        if usage.override is not None and (limit := declared.get(name)) is not None:
            usage.declared = replace(limit, by=usage.limit.by, default=usage.limit.default)
    return usages


def list_overrides(call: ListOverrides, table: Overrides, declared: DeclaredLimits) -> tuple[OverrideList, list[bytes]]:
    """Return a page of overrides without their use, and the value in the pool key of each."""
    names = [table.current_name(call.name)] if call.name else table.listed_names()
    count = min(call.count, OVERRIDES_PAGE_COUNT) if call.count > 0 else OVERRIDES_PAGE_COUNT
    if call.key == NO_KEY:
        page = [*islice(_sorted_from(table, names, max(0, call.offset)), count)]
        total = sum(map(table.count_of, names))
    else:
        keys = [(name, pool_value(declared.current_key(name, call.key))) for name in names]
        found = [item for key in keys if (item := table.active(key)) is not None]
        page, total = found[max(0, call.offset) :][:count], len(found)
    usages = [_describe(override, table, declared) for override in page]
    return OverrideList(usages, total), [key_of(override)[1] for override in page]


def _sorted_from(table: Overrides, names: list[str], offset: int) -> Iterator[LimitOverride]:
    for name in names:
        if offset < table.count_of(name):
            whole = [table.of_limits[name]] if name in table.of_limits else []
            yield from [*whole, *sorted(table.of_keys.get(name, {}).values(), key=lambda item: item.key)][offset:]
        offset = max(0, offset - table.count_of(name))


def _describe(override: LimitOverride, table: Overrides, declared: DeclaredLimits) -> OverrideUsage:
    limit = declared.get(override.name)
    if limit is not None and override.key != NO_KEY and not limit.by:  # A deploy has removed the limit's keys.
        limit = None
    effective = limit and with_override(with_override(limit, table.of_limits.get(override.name)), override)
    return OverrideUsage(declared.redact(override), limit, effective, is_key_hidden=declared.hides_key(override))


def measure(page: OverrideList, values: list[bytes], shard: Shard, waits: WaitExplainer, now_ms: int) -> None:
    """Fill in the use of the overrides that `list_overrides` has returned. `shard` must be the delayed shard."""
    limiter = shard.queue.limiter
    if limiter is None:
        return
    running = {item.limit.name: item.running for item in limit_usage(shard, now_ms)} if NO_KEY in values else {}
    waiting = waits.count_by_limit(shard) if running else {}
    for usage, value in zip(page.overrides, values, strict=True):
        name = usage.override.name
        whole = running.get(name, 0), waiting.get(name, 0)
        usage.running, usage.waiting = whole if value == NO_KEY else limiter.use_of((name, value))
