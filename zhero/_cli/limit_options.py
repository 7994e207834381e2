"""The options of `zhero limits`."""

import argparse
from collections.abc import Callable


def add_limit_options(
    limits: argparse.ArgumentParser, parse_text: Callable[[str], str], parse_duration: Callable[[str], float]
) -> None:
    limits.add_argument("name", nargs="?", type=parse_text, metavar="NAME", help="name of a limit or a task")
    limits.add_argument("--key", help="one key of a per-key limit; it is converted to the parameter's annotated type")
    limits.add_argument("--running", type=int, metavar="COUNT", help="override the number of jobs that run at once")
    limits.add_argument("--rate", help="override the rate, such as 10/s or 100/min")
    limits.add_argument("--burst", type=int, metavar="COUNT", help="override how many jobs may start together")
    help_text = "how long the override lasts, such as 90s, 10m, 1h or 2d; default: until it is reset"
    limits.add_argument("--for", dest="for_s", type=parse_duration, metavar="DURATION", help=help_text)
    limits.add_argument("--reset", action="store_true", help="remove the override")
    limits.add_argument("--overrides", action="store_true", help="list the overrides, including those of single keys")


def has_values(args: argparse.Namespace) -> bool:
    """Return whether the command sets an override."""
    return any(value is not None for value in (args.running, args.rate, args.burst))


def limit_options_problem(args: argparse.Namespace) -> str | None:
    """Return why the options do not fit together, or None."""
    is_change = has_values(args) or args.reset
    if args.reset and (has_values(args) or args.for_s is not None):
        return "--reset cannot be used with --running, --rate, --burst or --for"
    if args.for_s is not None and not has_values(args):
        return "--for needs --running, --rate or --burst"
    if args.name is None and (is_change or args.key is not None):
        return "the NAME of a limit or a task is required"
    return "--overrides only lists, and cannot be used with a change" if args.overrides and is_change else None
