"""The rules of overrides: which one is newer, which ones are valid, and which values a limit has with them."""

from collections.abc import Callable, Mapping
from dataclasses import replace

from ..schema.constraints import ALL_TASKS, LimitSpec
from ..schema.limits import DURATION_MAX_MS, OVERRIDE_KEY_MAX_BYTES, RUNNING_MAX_COUNT
from ..schema.overrides import LimitOverride
from ..schema.queues import ANY_QUEUE
from ..schema.stored_as_jobs import stores_records
from .policies import Policies, TaskPolicy

KeyOverrides = Mapping[str, Mapping[bytes, LimitOverride]]
"""The active overrides of single keys, by the two parts of the key of their permit pool."""
Rank = tuple[int, bool, int, int, int, int, int, bytes]


def rank(override: LimitOverride) -> Rank:
    """Return the sort key by which the records of one limit and key win.

    Two nodes can choose the same timestamp. All other fields then decide, so that every member keeps the same record.
    """
    values = override.running, override.starts, override.per_ms, override.burst
    return override.at_ms, not override.is_reset, *values, override.until_ms, override.key


def is_active(override: LimitOverride, wall_ms: int) -> bool:
    """Return whether a record is in effect. Otherwise it is a tombstone."""
    return not (override.is_reset or 0 < override.until_ms <= wall_ms)


def has_valid_values(override: LimitOverride) -> bool:
    """Return whether the key and the values are in range, and whether there is a value unless it is a reset."""
    counts = override.running, override.starts, override.burst
    return (
        len(override.key) <= OVERRIDE_KEY_MAX_BYTES
        and all(0 <= count <= RUNNING_MAX_COUNT for count in counts)
        and 0 <= override.per_ms <= DURATION_MAX_MS
        and bool(override.starts) == bool(override.per_ms)
        and override.is_reset != any(counts)
    )


def own_limit_name(task: str) -> str:
    """Return the name of the limit that the options `max_running`, `rate` and `in_order` give a task."""
    return f"{task}()"


def split_name(name: str) -> tuple[str, str]:
    """Split a generated name such as `sync(customer)` into the task and the rest. A shared limit has no task."""
    task, bracket, rest = name.rpartition("(")
    return (task, bracket + rest) if task else ("", name)


def can_gain_limit(task: str, policy: TaskPolicy) -> bool:
    """Return whether an override can give a task a limit of its own. Broadcast tasks and zhero's tasks get none."""
    return policy.queue != ANY_QUEUE and not stores_records(task)


def supports_rate(limit: LimitSpec) -> bool:
    return not limit.per and limit.name != ALL_TASKS


def with_override(limit: LimitSpec, override: LimitOverride | None) -> LimitSpec:
    """Return `limit` with the values that `override` sets."""
    if override is None:
        return limit
    # A call is refused if its values do not suit the limit, but a later deploy can change the kind of the limit.
    if override.running and not limit.in_order:
        limit = replace(limit, running=override.running)
    if override.starts and supports_rate(limit):
        limit = replace(limit, starts=override.starts, per_ms=override.per_ms)
    return replace(limit, burst=override.burst) if override.burst and limit.starts else limit


def with_overrides(
    declared: Policies, overrides: Mapping[str, LimitOverride], current_name: Callable[[str], str]
) -> Policies:
    """Return the policies with the overrides of whole limits, which `overrides` has by name.

    Args:
        current_name: Returns the current name of a task. The jobs of all its names share one limit.
    """
    if not overrides:
        return declared
    policies = dict(declared)
    for task, policy in declared.items():
        limits, own_name = policy.limits, own_limit_name(current_name(task))
        if own_name in overrides and can_gain_limit(task, policy) and all(item.name != own_name for item in limits):
            limits = LimitSpec(own_name), *limits
        if any(limit.name in overrides for limit in limits):
            effective = [with_override(limit, overrides.get(limit.name)) for limit in limits]
            policies[task] = policy._replace(limits=tuple([item for item in effective if item.running or item.starts]))
    return policies
