"""`zhero limits`: list the limits and their overrides, and set or reset an override."""

import argparse
from collections.abc import Sequence
from datetime import timedelta

from zhero._api.client.client import Client
from zhero._api.tasks.limit_lookup import Key
from zhero._api.tasks.limit_overrides import Omitted, listing_calls, reset_limit
from zhero._model.views.limits import LimitOverrideView, LimitValues, LimitView
from zhero._model.views.local_times import format_time
from zhero._model.views.redaction import HIDDEN, safe_repr

from .limit_options import has_values
from .output import Untruncated, pluralize, print_notice, report_if_failed, show_json, show_table, warn_unresponsive


async def limits(client: Client, args: argparse.Namespace) -> bool:
    key = Omitted.KEY if args.key is None else Key.from_text(args.key)
    if args.reset:
        return await _reset(client, args, key)
    if has_values(args):
        await _set(client, args, key)
    elif args.overrides or args.key is not None:
        await _list_overrides(client, args, key)
    else:
        await _list_limits(client, args)
    return True


async def _set(client: Client, args: argparse.Namespace, key: object) -> None:
    until = None if args.for_s is None else timedelta(milliseconds=max(1, round(args.for_s * 1000)))
    values = {"running": args.running, "rate": args.rate, "burst": args.burst}
    silent = await client.set_limit(args.name, key=key, until=until, **values)
    if args.json:
        show_json({"done": True, "silent": silent})
    _warn_of_silent(silent)


async def _reset(client: Client, args: argparse.Namespace, key: object) -> bool:
    result = await reset_limit(client, args.name, key)
    if args.json:
        show_json({"done": result.done, "silent": result.unreachable})
    _warn_of_silent(result.unreachable)
    subject = f"{args.name} has no override {'without a key' if args.key is None else 'for this key'}"
    return report_if_failed(result.done, f"nothing was reset, because {subject}. `zhero limits --overrides` lists them")


def _warn_of_silent(names: Sequence[str]) -> None:
    if names:
        print_notice(f"no reply from {', '.join(names)}: these members may not have the change yet")


async def _list_overrides(client: Client, args: argparse.Namespace, key: object) -> None:
    overrides = await client.limit_overrides(args.name, key=key)
    if args.json:
        show_json(overrides)
    elif overrides:
        _show_overrides(overrides)
    else:
        print_notice("there are no overrides" if args.name is None else "no override matches")
    warn_unresponsive(overrides.silent)


async def _list_limits(client: Client, args: argparse.Namespace) -> None:
    status = await client.status()
    views = status.limits
    if args.name is not None:
        names = [call.name for call in (await listing_calls(client, args.name, Omitted.KEY))[0]]
        views = tuple(view for view in views if view.name in names)
        # This raises for an unknown name, unless an override has outlasted the limit.
        if not views and await client.limit_overrides(args.name):
            print_notice(f"{args.name} has overrides, but no task has the limit: add --overrides to list them")
    if args.json:
        show_json(views)
    elif views:
        show_limits(views)
    else:
        print_notice("the owner reports no limits" + ("" if args.name is None else f" for {args.name}"))
    if not args.json and (count := _count_unlisted(views, status.limit_overrides if args.name is None else None)):
        print_notice(f"to see {pluralize(count, 'further override')}, add --overrides")
    warn_unresponsive(status.silent)


def _count_unlisted(views: Sequence[LimitView], total: int | None) -> int:
    """Count the overrides whose values the table of limits does not show."""
    if total is None:
        return sum(view.key_overrides for view in views)
    return max(0, total - sum(view.override is not None for view in views))


def show_limits(views: Sequence[LimitView]) -> None:
    has_overrides = any(limit.override or limit.key_overrides for limit in views)
    override_columns = ("IN THE CODE", "OVERRIDE") if has_overrides else ()
    rows = [
        (
            *(Untruncated(limit.name), _format_rule(limit)),
            *((limit.declared, _format_override(limit)) if has_overrides else ()),
            *(limit.running, limit.waiting, limit.opens_at, ", ".join(limit.tasks)),
        )
        for limit in sorted(views, key=lambda limit: limit.name)
    ]
    show_table(("LIMIT", "ALLOWS", *override_columns, "RUNNING", "WAITING", "NEXT START", "TASKS"), rows)


def _format_rule(limit: LimitView) -> str:
    values = LimitValues(None if limit.in_order else limit.max_running, limit.rate, limit.burst)
    parts = [
        limit.in_order and "in order",
        values != LimitValues() and str(values),
        limit.by and f"for each {limit.by}",
        limit.per != "cluster" and f"per {limit.per}",
    ]
    return ", ".join(part for part in parts if isinstance(part, str))


def _format_override(limit: LimitView) -> Untruncated | None:
    parts = [pluralize(limit.key_overrides, "key")] if limit.key_overrides else []
    if (override := limit.override) is not None:
        parts.insert(0, f"{override.values} until {'reset' if override.until is None else format_time(override.until)}")
    return Untruncated.of("; ".join(parts) or None)


def _show_overrides(overrides: Sequence[LimitOverrideView]) -> None:
    rows = [
        (
            *(Untruncated(item.name), _format_key(item), item.effective, item.declared or "no task has this limit"),
            *(item.values, item.until or "reset", item.running, item.waiting),
        )
        for item in overrides
    ]
    show_table(("LIMIT", "KEY", "ALLOWS", "IN THE CODE", "OVERRIDE", "UNTIL", "RUNNING", "WAITING"), rows)


def _format_key(override: LimitOverrideView) -> Untruncated | None:
    return Untruncated(HIDDEN if override.key == HIDDEN else safe_repr(override.key)) if override.has_key else None
