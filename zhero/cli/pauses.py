"""The `zhero pause` and `zhero resume` commands."""

from __future__ import annotations

import argparse
from datetime import timedelta

from ..client import Client
from ..hub import set_pause
from ..tasks.shell_values import guess_value
from ..views.pauses import PauseView
from .output import format_time, print_notice, report_if_failed


async def pause(client: Client, args: argparse.Namespace) -> bool:
    for_ms = 0 if args.for_s is None else max(1, round(args.for_s * 1000))
    if args.queue is not None:
        await _check_queue(client, args.queue)
        silent = await client.pause(queue=args.queue, until=timedelta(milliseconds=for_ms) if for_ms else None)
    else:
        texts = dict(args.params)
        silent = (await set_pause(client, args.name, _guess_values(texts), texts, for_ms=for_ms)).unreachable
    if silent:
        print_notice(f"no reply from {', '.join(silent)}: these members may still start jobs that are paused")
    return True


async def resume(client: Client, args: argparse.Namespace) -> bool:
    if args.queue is not None:
        is_resumed, problem = await client.resume(queue=args.queue), f"queue {args.queue} is not paused"
    else:
        texts = dict(args.params)
        is_resumed = (await set_pause(client, args.name, _guess_values(texts), texts, is_resume=True)).done
        problem = f"task {args.name} is not paused with these arguments"
    return report_if_failed(is_resumed, f"nothing was resumed, because {problem}. `zhero status` lists the pauses")


async def _check_queue(client: Client, name: str) -> None:
    """Warn about an unknown queue. It can still be paused, because any enqueue call can start to use it."""
    known = (await client.status()).named_queues
    if name not in known:
        print_notice(f"no task, node or waiting job uses the queue {name}; the queues are: {', '.join(known)}")


def _guess_values(texts: dict[str, str]) -> dict[str, object]:
    return {name: guess_value(text) for name, text in texts.items()}


def format_pause(pause: PauseView) -> str:
    """Describe a pause rule: which jobs it applies to, and when it ends."""
    return f"{pause} until {'resumed' if pause.until is None else format_time(pause.until)}"
