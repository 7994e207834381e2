"""The dashboard's endpoints that list, set and reset the overrides of limits."""

from dataclasses import replace
from typing import Any

from zhero._api.hub import Hub
from zhero._api.tasks.limit_lookup import Key
from zhero._api.tasks.limit_overrides import Omitted, listing_calls
from zhero._model.codec.values import decode
from zhero._model.schema.overrides import NO_KEY, ListOverrides, OverrideList, OverrideUsage
from zhero._model.views.limits import to_override_view
from zhero._model.views.models import to_json_value
from zhero._runtime.channel import channel_of
from zhero._system.errors import ParamsInvalid

from .messages import Query
from .truncation import ROW_MAX_LENGTH, truncate

PAGE_COUNT = 50
"""The number of overrides on one page."""


async def overrides(hub: Hub, query: Query) -> dict[str, Any]:
    """Return one page of all overrides, or of those of the limit with the exact name `name`."""
    name, after = query.get("name", ""), query.get("after") or "0"
    if not (after.isdecimal() and len(after) < 10):
        raise ParamsInvalid("after: expected the field `more` of the previous page")
    calls, problem = [ListOverrides(name)], ""
    if key := query.get("key"):
        calls, problem = await listing_calls(hub, name, Key.from_text(key))
    page = OverrideList([], 0)
    for call in calls:  # At most one form of a key is in use.
        page = await channel_of(hub).request(replace(call, offset=int(after), count=PAGE_COUNT), OverrideList)
        if page.total:
            break
    end = int(after) + len(page.overrides)
    status = await hub.status()
    return {
        "limit": next((to_json_value(limit) for limit in status.limits if limit.name == name), None),
        "overrides": [_row(usage) for usage in page.overrides],
        "total": page.total,
        "more": str(end) if end < page.total else None,
        "problem": "" if page.total else problem,
        "silent": sorted({*page.unreachable, *status.silent}),
    }


def _row(usage: OverrideUsage) -> dict[str, Any]:
    view = to_override_view(usage)
    # The displayed key can be shortened, and does not show its type. An action therefore refers to the encoded key.
    key_id = None if usage.is_key_hidden or usage.override.key == NO_KEY else usage.override.key.hex()
    return {**to_json_value(view), "key": truncate(view.key, ROW_MAX_LENGTH), "key_id": key_id}


def key_field(payload: dict[str, Any]) -> object:
    """Return the key that an action names, as the text `key` or as the `key_id` of a listed override."""
    text, key_id = payload.get("key"), payload.get("key_id")
    if text is None and key_id is None:
        return Omitted.KEY
    if isinstance(text, str) and key_id is None:
        return Key.from_text(text)
    try:
        if text is None and isinstance(key_id, str):
            return decode(bytes.fromhex(key_id))
    except ValueError, ParamsInvalid:
        raise ParamsInvalid("key_id: expected a value that `overrides` has listed") from None
    raise ParamsInvalid('pass either `key` or `key_id`, as a string such as "7"')
