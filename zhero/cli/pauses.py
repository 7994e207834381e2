"""The `zhero pause` and `zhero resume` commands."""

from __future__ import annotations

import argparse

from ..client import Client
from ..tasks.shell_values import guess_value
from ..views.pauses import PauseView
from .output import format_time, print_notice


async def pause(client: Client, args: argparse.Namespace) -> bool:
    texts = dict(args.params)
    where = {name: guess_value(text) for name, text in texts.items()}
    for_ms = args.for_s and max(1, round(args.for_s * 1000))
    silent = await client.pause_typed(args.name, where, texts, for_ms=for_ms or 0)
    if silent:
        print_notice(f"no reply from {', '.join(silent)}: these members may still start jobs of the paused task")
    return True


async def resume(client: Client, args: argparse.Namespace) -> bool:
    texts = dict(args.params)
    where = {name: guess_value(text) for name, text in texts.items()}
    if await client.pause_typed(args.name, where, texts, lifted=True) is not None:
        return True
    print_notice(
        f"nothing was resumed, because task {args.name} is not paused with these arguments. `zhero status` lists "
        "the paused tasks"
    )
    return False


def format_pause(pause: PauseView) -> str:
    """Describe a pause rule: which jobs it applies to, and when it ends."""
    return f"{pause} until {'resumed' if pause.until is None else format_time(pause.until)}"
