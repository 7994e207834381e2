"""The setting `queues`: which named queues a node serves, and with how many slots."""

from collections.abc import Mapping
from typing import Any, cast

from zhero._model.schema.queues import ANY_QUEUE, QUEUES_MAX_COUNT, is_queue_name

WORKERS_MAX = 10_000
"""The upper bound of the setting `workers`, and of the sum of `queues`."""
OTHER_QUEUES = "*"
"""The name that stands for all queues that the setting does not list."""


def parse_queues(raw: object) -> dict[str, int] | None:
    """Return the slots of each queue, from a dict or from a text such as "default:8,video:1". None if it is invalid."""
    if isinstance(raw, str):
        items = [item.strip().rpartition(":") for item in raw.split(",")]
        pairs: list[tuple[Any, Any]] = [(name.strip(), _parse_count(count.strip())) for name, _, count in items]
    elif isinstance(raw, Mapping):
        pairs = [*cast("Mapping[object, object]", raw).items()]
    else:
        return None
    queues = dict(pairs)
    if not 0 < len(pairs) == len(queues) <= QUEUES_MAX_COUNT:
        return None
    are_names = all(isinstance(name, str) and (name == OTHER_QUEUES or is_queue_name(name)) for name in queues)
    are_counts = all(type(count) is int and count > 0 for count in queues.values())
    return queues if are_names and are_counts and sum(queues.values()) <= WORKERS_MAX else None


def _parse_count(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None


def slot_pools(queues: Mapping[str, int], workers: int) -> dict[str, int]:
    """Return the number of slots in each of a node's slot pools, by the name that the engine uses."""
    pools = {ANY_QUEUE if name == OTHER_QUEUES else name: count for name, count in queues.items()}
    return pools or {ANY_QUEUE: workers}
