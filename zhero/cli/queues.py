"""`zhero queues`: list the named queues. `zhero status --long` and `zhero top` print the same table."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Sequence

from ..client import Client
from ..core.schema.queues import DEFAULT_QUEUE
from ..views.models import ClusterView
from .output import format_duration, show_json, show_table, warn_unresponsive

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
