"""The operations that change a limit at run time, and list the changes. `Hub.set_limit` describes the arguments."""

from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from enum import Enum

from zhero._model.schema.limits import RUNNING_MAX_COUNT
from zhero._model.schema.overrides import NO_KEY, ListOverrides, OverrideList, SetLimit
from zhero._model.schema.requests import ActionResult, ClusterStatus, GetStatus
from zhero._model.views.internal_tasks import is_internal_task
from zhero._model.views.limits import LimitOverrides, to_override_view
from zhero._runtime.channel import Channel, channel_of
from zhero._runtime.history.records import LimitMatch
from zhero._system.diagnostics.spelling import did_you_mean
from zhero._system.errors import NotReached, ParamsInvalid
from zhero._system.units import Duration

from .limit_lookup import Key, encode_plain, look_up, name_of
from .limits import parse_rate
from .template import HubBase
from .times import time_left_ms


class Omitted(Enum):
    """The default of `key`. It cannot be None, because None is a key."""

    KEY = "omitted"

    def __repr__(self) -> str:
        return "<no key>"


async def set_limit(
    hub: HubBase,
    target: object,
    key: object,
    running: object,
    rate: object,
    burst: object,
    until: Duration | datetime | None,
) -> list[str]:
    """Replace an override, and return the names of the members that did not reply. `key` can be a `Key`."""
    channel = channel_of(hub)
    call = _parse_values(name_of(target), running, rate, burst)
    try:
        for_ms = 0 if until is None else time_left_ms(until, channel.wall_ms())
    except ValueError as error:
        raise ParamsInvalid(f"until={until!r}: {error}") from None
    match = await _find(hub, target, _given(key))
    if match.problem:
        raise ParamsInvalid(match.problem)
    call = replace(call, name=match.name, key=match.key, for_ms=for_ms)
    return (await channel.request(call, ActionResult)).unreachable


async def reset_limit(hub: HubBase, target: object, key: object) -> ActionResult:
    """Remove an override. `done` of the result is whether there was one."""
    channel, given = channel_of(hub), _given(key)
    match = await _find(hub, target, given)
    if not match.problem:
        return await channel.request(SetLimit(match.name, match.key, is_reset=True), ActionResult)
    for name, encoded in _stored_forms(match, given):  # A reset leaves a tombstone, so it is not used to try them.
        if (await channel.request(ListOverrides(name, count=1, key=encoded), OverrideList)).total:
            return await channel.request(SetLimit(name, encoded, is_reset=True), ActionResult)
    raise ParamsInvalid(match.problem)


async def list_overrides(hub: HubBase, target: object, key: object) -> LimitOverrides:
    """Return all overrides, or those of a limit, of the limits of a task, or of one key."""
    if target is None and key is not Omitted.KEY:
        raise ParamsInvalid("`key` needs the name of a limit or a task")
    channel, found = channel_of(hub), LimitOverrides()
    calls, problem = ([ListOverrides()], "") if target is None else await listing_calls(hub, target, key)
    for call in calls:
        while True:
            page = await channel.request(call, OverrideList)
            found += map(to_override_view, page.overrides)
            found.silent = tuple(sorted({*found.silent, *page.unreachable}))
            call = replace(call, offset=call.offset + len(page.overrides))
            if not page.overrides or call.offset >= page.total:
                break
    if problem and not found:
        raise ParamsInvalid(problem)
    return found


async def listing_calls(hub: HubBase, target: object, key: object) -> tuple[list[ListOverrides], str]:
    """Return the calls that list the selected overrides, and the error message for the case that they list none."""
    given = _given(key)
    match = await _find(hub, target, given)
    if given is None:
        return [ListOverrides(name) for name in match.related or (match.name,)], match.problem
    return [ListOverrides(name, key=encoded) for name, encoded in _stored_forms(match, given)], match.problem


def _given(key: object) -> Key | None:
    return None if key is Omitted.KEY else key if isinstance(key, Key) else Key(key)


def _stored_forms(match: LimitMatch, key: Key | None) -> list[tuple[str, bytes]]:
    """Return the names and keys under which an override can be stored.

    An override outlasts a deploy that removes its limit or no longer allows its key, and must stay removable.
    """
    if key is None or not match.problem:
        return [(match.name, match.key)]
    keys: list[bytes] = []
    for value in [key.value] if key.text is None else [key.value, key.text]:
        with suppress(ParamsInvalid):
            keys.append(encode_plain(value))
    return [(match.name, encoded) for encoded in dict.fromkeys(keys)]


def _parse_values(name: str, running: object, rate: object, burst: object) -> SetLimit:
    if running is None and rate is None and burst is None:
        raise ParamsInvalid(f"limit {name}: give `running`, `rate` or `burst`; to remove an override, reset the limit")
    try:
        starts, per_ms = parse_rate(rate)
    except ValueError as error:
        raise ParamsInvalid(f"limit {name}: rate={rate!r}: {error}") from None
    return SetLimit(name, NO_KEY, _count(name, "running", running), starts, per_ms, _count(name, "burst", burst))


def _count(name: str, option: str, value: object) -> int:
    if value is None:
        return 0
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= RUNNING_MAX_COUNT:
        hint = "; to stop the jobs, pause their task" if (option, value) == ("running", 0) else ""
        raise ParamsInvalid(
            f"limit {name}: {option}={value!r}: expected an integer from 1 to {RUNNING_MAX_COUNT}{hint}"
        )
    return value


async def _find(hub: HubBase, target: object, key: Key | None) -> LimitMatch:
    match = await look_up(hub, target, key)
    return match if match is not None else await _without_definition(channel_of(hub), name_of(target), key)


async def _without_definition(channel: Channel, name: str, key: Key | None) -> LimitMatch:
    """Resolve a name that no task's code has explained, such as the limit of a removed task whose jobs still wait."""
    status = await channel.request(GetStatus(), ClusterStatus)
    limits = {usage.limit.name for usage in status.limits}
    tasks = {task for member in status.members for task in member.tasks if not is_internal_task(task)}
    if name not in limits and name.removesuffix("()") not in tasks:
        hint = did_you_mean(name, limits | tasks) or "; `zhero limits` lists the limits"
        return LimitMatch(name, problem=f"no member has a limit or a task named {name!r}{hint}")
    name = name if name in limits else f"{name.removesuffix('()')}()"
    if key is not None and status.unreachable:
        raise NotReached(f"limit {name}: cannot check the key, because {', '.join(status.unreachable)} did not reply")
    problem = f"limit {name} is in the annotation of no member's task, so it has no keys: omit `key`"
    return LimitMatch(name, problem="" if key is None else problem)
