"""Keep a unique job from the inbox waiting until the later calls that replace its arguments have been submitted."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace

from ...codec.encodings import WireError
from ...codec.matching import unique_key
from ...core.schema.constraints import UniqueRule
from ...core.schema.ids import JobId
from ...core.schema.requests import Enqueue
from .files import Inbox, InboxEntry

HOLD_MS = 60_000
"""The delay of a job that a later call replaces. It runs out only if the cluster refuses that call."""

Rules = Mapping[str, UniqueRule | None]


def find_replaced(inbox: Inbox, entries: Iterable[InboxEntry], rules: Rules) -> set[JobId]:
    """Read the calls, oldest first, and return the jobs that a later job replaces. `rules` are those of the tasks."""
    keys: dict[JobId, bytes] = {}
    for entry in entries:
        with suppress(OSError, WireError):  # The reader reports this when it reaches the file.
            keys.update(_replacing_keys(inbox.read(entry), rules))
    newest = {key: job for job, key in keys.items()}
    return keys.keys() - newest.values()


def _replacing_keys(call: Enqueue, rules: Rules) -> Iterator[tuple[JobId, bytes]]:
    rule = call.unique or rules.get(call.task)
    if rule is not None and rule.replaces and not call.keyed:
        yield from ((job, unique_key(call.task, params, rule)) for job, params in call.jobs)


def held_part(call: Enqueue, replaced: set[JobId]) -> Enqueue | None:
    """Return a delayed call for the replaced jobs of `call`, or None. Submit it first, so that `call` skips them."""
    jobs = [item for item in call.jobs if item[0] in replaced]
    return replace(call, jobs=jobs, delay_ms=max(call.delay_ms, HOLD_MS), is_replaced=True) if jobs else None
