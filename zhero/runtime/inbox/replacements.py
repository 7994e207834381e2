"""Keep a unique job from the inbox waiting until the later calls that replace its arguments have been submitted."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from ...codec.encodings import WireError
from ...codec.matching import unique_key
from ...core.schema.ids import JobId
from ...core.schema.requests import Enqueue
from ...core.schema.values import TaskSpec
from .files import Inbox, InboxEntry

HOLD_MS = 60_000
"""The delay of a job that a later call replaces. It runs out only if the cluster refuses that call."""

Specs = Mapping[str, TaskSpec]


def find_replaced(inbox: Inbox, entries: Iterable[InboxEntry], specs: Specs, now_ns: int) -> set[JobId]:
    """Read the calls, oldest first, and return the jobs that a later job replaces."""
    keys: dict[JobId, bytes] = {}
    for entry in entries:
        with suppress(OSError, WireError):  # The reader reports this when it reaches the file.
            keys.update(_replacing_keys(inbox.read(entry), specs, (now_ns - entry.called_at_ns) // 1_000_000))
    newest = {key: job for job, key in keys.items()}
    return keys.keys() - newest.values()


def _replacing_keys(call: Enqueue, specs: Specs, waited_ms: int) -> Iterator[tuple[JobId, bytes]]:
    spec = specs.get(call.task) or TaskSpec(call.task)
    rule, expires_ms = call.unique or spec.unique, call.expires_ms or spec.expires_ms
    is_expired = expires_ms and waited_ms >= call.delay_ms + expires_ms  # The owner lets such a call replace nothing.
    if rule is not None and rule.replaces and not call.keyed and not is_expired:
        yield from ((job, unique_key(call.task, params, rule)) for job, params in call.jobs)


def held_part(call: Enqueue, replaced: set[JobId]) -> Enqueue | None:
    """Return a delayed call for the replaced jobs of `call`, or None. Submit it first, so that `call` skips them."""
    jobs = [item for item in call.jobs if item[0] in replaced]
    return replace(call, jobs=jobs, delay_ms=max(call.delay_ms, HOLD_MS), is_replaced=True) if jobs else None
