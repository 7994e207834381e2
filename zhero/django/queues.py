"""The mapping from Django's `queue_name` to zhero's named queues."""

from __future__ import annotations

from ..core.schema.queues import is_queue_name


def unusable_reason(queue_name: object, scope: object) -> str:
    """Return why a task with this `scope` cannot run in the queue `queue_name`, or "" if it can.

    zhero 0.2.0 ignored every `queue_name`, so such a task must keep working, in its usual queue.
    """
    if not isinstance(queue_name, str) or not is_queue_name(queue_name):
        return "it is not a valid name for a zhero queue"
    return 'a task with scope="all" runs on every node' if scope == "all" else ""
