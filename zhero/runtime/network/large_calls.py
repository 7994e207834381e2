"""Finding the large arguments of an enqueue call, and the shard that will store them."""

from __future__ import annotations

from ...core.limits import LARGE_BYTES
from ...core.schema.members import ShardName
from ...core.schema.requests import Enqueue


def large_params(call: Enqueue) -> list[bytes]:
    """Return the encoded arguments in the call that are sent in chunks."""
    values = [params for _, params in call.jobs if len(params) > LARGE_BYTES]
    return values + [step.params for step in call.steps if len(step.params) > LARGE_BYTES] if call.steps else values


def shard_name_of(call: Enqueue) -> ShardName:
    """Return the shard that stores the call's jobs, unless their task has limits or a deduplication rule."""
    return "delayed" if call.delay_ms or call.keyed or call.replaces or call.unique or call.steps else "own"
