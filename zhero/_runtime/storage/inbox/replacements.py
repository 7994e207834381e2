"""Keep a stored unique job waiting until the later calls that replace its arguments have been submitted."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from zhero._model.codec.matching import unique_key
from zhero._model.schema.ids import JobId
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import TaskSpec

HOLD_MS = 60_000
"""The longest delay of a job that a later call replaces. It runs out only if the cluster refuses that call."""

Specs = Mapping[str, TaskSpec]
Holds = Mapping[JobId, float]
"""For each job that a later call replaces, the wall clock time in ms until which it may wait for that call."""


class StoredCall(NamedTuple):
    """An enqueue call from an inbox or an outbox. Its delay counts from `called_at_ns`, on the wall clock."""

    call: Enqueue
    called_at_ns: int


def find_replaced(newest_first: Iterable[StoredCall], specs: Specs) -> Holds:
    """Return the jobs of these calls that a later job replaces."""
    holds: dict[JobId, float] = {}
    last_deadlines_ms: dict[bytes, float] = {}
    for call, called_at_ns in newest_first:
        for job, key, deadline_ms in _replacing_jobs(call, called_at_ns, specs):
            # A call that has expired replaces nothing, so no job waits for it beyond its deadline.
            if key in last_deadlines_ms:
                holds[job] = min(deadline_ms, last_deadlines_ms[key])
            last_deadlines_ms[key] = max(deadline_ms, last_deadlines_ms.get(key, 0))
    return holds


def _replacing_jobs(call: Enqueue, called_at_ns: int, specs: Specs) -> Iterator[tuple[JobId, bytes, float]]:
    """Yield the id, the key and the deadline of each job that replaces its duplicates, the last one first."""
    spec = specs.get(call.task) or TaskSpec(call.task)
    rule, expires_ms = call.unique or spec.unique, call.expires_ms or spec.expires_ms or math.inf
    deadline_ms = called_at_ns // 1_000_000 + call.delay_ms + expires_ms
    if rule is not None and rule.replaces and not call.keyed:
        yield from (
            (job, unique_key(call.task, params, rule, spec.shape), deadline_ms) for job, params in reversed(call.jobs)
        )


def held_parts(call: Enqueue, holds: Holds, now_ms: int) -> list[Enqueue]:
    """Return delayed calls for the replaced jobs of `call`. Submit them first, so that `call` skips their jobs."""
    by_delay = defaultdict[int, list[tuple[JobId, bytes]]](list)
    for job, params in call.jobs:
        if (delay_ms := int(min(HOLD_MS, holds.get(job, 0) - now_ms))) > call.delay_ms:
            by_delay[delay_ms].append((job, params))
    return [replace(call, jobs=jobs, delay_ms=delay_ms, is_replaced=True) for delay_ms, jobs in by_delay.items()]
