"""The commands about what holds jobs back: `zhero queues`, `pause` and `resume`."""

import argparse
from collections.abc import Iterator, Sequence

from zhero._api.client.client import Client
from zhero._api.queries.filters import warn_if_unknown_queue
from zhero._api.tasks.selections import set_pause
from zhero._api.tasks.shell_values import guess_values
from zhero._model.schema.queues import DEFAULT_QUEUE
from zhero._model.schema.requests import ActionResult
from zhero._model.views.local_times import format_time
from zhero._model.views.models import ClusterView
from zhero._model.views.queues import PauseView
from zhero._runtime.channel import channel_of
from zhero._system.diagnostics.durations import format_duration

from .filters import filter_of
from .output import print_notice, report_if_failed, show_json, show_table, warn_unresponsive

QUEUE_COLUMNS = ("QUEUE", "STATE", "WAITING", "RUNNING", "SLOTS", "LONGEST WAIT", "NODES")


async def queues(client: Client, args: argparse.Namespace) -> bool:
    status = await client.status()
    if args.json:
        show_json(list(status.named_queues.values()))
    else:
        show_table(QUEUE_COLUMNS, queue_rows(status))
    warn_unresponsive(status.silent)
    return True


def uses_queues(status: ClusterView) -> bool:
    """Return whether the cluster has a queue besides the default one."""
    return any(name != DEFAULT_QUEUE for name in status.named_queues)


def queue_rows(status: ClusterView) -> Iterator[Sequence[object]]:
    """Yield the cells of `QUEUE_COLUMNS` for each queue."""
    for queue in status.named_queues.values():
        state = "paused" if queue.is_paused else "not served" if queue.is_unserved or not queue.slots else "active"
        waits = format_duration(queue.waits_ms) if queue.waits_ms else None
        yield queue.name, state, queue.waiting, queue.running, queue.slots, waits, ", ".join(queue.nodes) or None


async def pause(client: Client, args: argparse.Namespace) -> bool:
    for_ms = 0 if args.for_s is None else max(1, round(args.for_s * 1000))
    if args.queue is not None:  # before the pause, which makes the queue known
        await warn_if_unknown_queue(channel_of(client), args.queue)
    silent = (await _set_pause(client, args, for_ms=for_ms)).unreachable
    if silent:
        print_notice(f"no reply from {', '.join(silent)}: these members may still start jobs that are paused")
    return True


async def resume(client: Client, args: argparse.Namespace) -> bool:
    is_resumed = (await _set_pause(client, args, is_resume=True)).done
    if args.tags or (args.name is None) == (args.queue is None) or (args.queue is not None and args.params):
        problem = "no pause has exactly this filter"
    elif args.queue is not None:
        problem = f"queue {args.queue} is not paused"
    else:
        problem = f"task {args.name} is not paused with these arguments"
    if not is_resumed and args.queue is not None:
        await warn_if_unknown_queue(channel_of(client), args.queue)
    return report_if_failed(is_resumed, f"nothing was resumed, because {problem}. `zhero status` lists the pauses")


async def _set_pause(
    client: Client, args: argparse.Namespace, *, for_ms: int = 0, is_resume: bool = False
) -> ActionResult:
    given, texts = filter_of(args, args.name), dict(args.params)
    if args.name is not None:  # The node parses the texts by the task's annotations.
        given = given._replace(params=guess_values(texts))
    return await set_pause(client, given, texts, for_ms=for_ms, is_resume=is_resume)


def format_pause(pause: PauseView) -> str:
    """Describe a pause rule: which jobs it applies to, and when it ends."""
    return f"{pause} until {'resumed' if pause.until is None else format_time(pause.until)}"
