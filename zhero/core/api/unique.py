"""What becomes of a new job where there is one already that counts as the same (`UniqueRule`).

The owner of the delayed queue is home of all such jobs, so it alone judges, and nobody races. It compares what the
params say, not their bytes: the engine is given the function that reads them. Jobs that are asked for once more, as
their answer was lost, are told by their ids before they are compared.

Members of zhero 0.1.0 do not know `Replaced`: while one of them keeps a copy, a new job is put beside the one that
waits. Where one of them is the owner, no jobs are compared.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields
from typing import NamedTuple

from ..jobs.shard import Shard
from ..schema.entries import Entry, Put, Replaced
from ..schema.requests import Accepted, Refusal, Refused
from ..schema.values import Header, JobId, State, UniqueKey, UniqueRule, after, job_text

KeyOf = Callable[[str, bytes, UniqueRule], bytes]
"""Task, encoded params of a job and the rule -> its `UniqueKey.key`."""


def none(task: str, params: bytes, rule: UniqueRule) -> bytes:
    """Of an engine that can't read params: only equal bytes are the same."""
    return task.encode() + b"\0" + params


class Merged(NamedTuple):
    """What is to be done about some new jobs.

    Attributes:
        jobs: which one each of them is, in their order.
        puts: those that are new, with their headers.
        replaced: those that were there, and get other params.
    """

    jobs: list[JobId]
    puts: list[tuple[Header, JobId, bytes]]
    replaced: list[Replaced]

    def entries(self, now_ms: int, due_at_ms: int, *, keyed: bool) -> list[Entry]:
        """The new ones are there together, or not at all."""
        last = len(self.puts) - 1
        puts = [
            Put(header, [(job, params)], now_ms, due_at_ms, keyed, number < last)
            for number, (header, job, params) in enumerate(self.puts)
        ]
        return [*self.replaced, *puts]

    def answer(self, asked: list[tuple[JobId, bytes]]) -> Accepted:
        """What whoever asked for these is told when there are copies."""
        return Accepted(self.jobs, any(job != given for job, (given, _) in zip(self.jobs, asked, strict=True)))


def merge(
    shard: Shard,
    header: Header,
    rule: UniqueRule,
    jobs: list[tuple[JobId, bytes]],
    new: Mapping[JobId, bytes],
    key_of: KeyOf,
    now_ms: int,
    delay_ms: int,
    *,
    may_replace: bool,
) -> Merged | Refused:
    """Decide what becomes of these jobs; nothing has happened yet.

    Args:
        header: of them all, without a key.
        new: those of them whose ids nobody knows.
        may_replace: all members know `Replaced`.
    """
    alike = {it.name: getattr(header, it.name) for it in fields(header)}  # `replace` would do this for each job
    alike["result_ttl_ms"] = max(header.result_ttl_ms, rule.per_ms)
    of_batch: dict[bytes, JobId] = {}  # key -> the new job that has it
    puts: dict[JobId, tuple[Header, bytes]] = {}
    replaced: dict[JobId, Replaced] = {}
    meant: list[JobId] = []
    for job, params in jobs:
        if job not in new:
            meant.append(job)
            continue
        key = key_of(header.task, params, rule)
        there = of_batch.get(key)
        if there is None:
            there = _there(shard, rule, key, now_ms, may_replace=may_replace)
        if there is None:
            alike["unique"] = UniqueKey(key, rule.per_ms, rule.then == "again")
            puts[job], of_batch[key] = (Header(**alike), params), job
        elif rule.then == "raise":
            return Refused(Refusal.ALREADY_QUEUED, job_text(there))
        elif there in puts:
            if rule.then != "keep":
                puts[there] = (puts[there][0], params)
        elif rule.then != "keep":
            replaced[there] = Replaced(there, params, _due_at_ms(shard, rule, there, now_ms, delay_ms))
        meant.append(job if there is None else there)
    new_jobs = [(header, job, params) for job, (header, params) in puts.items()]
    return Merged(meant, new_jobs, list(replaced.values()))


def _there(shard: Shard, rule: UniqueRule, key: bytes, now_ms: int, *, may_replace: bool) -> JobId | None:
    """The job that a new one counts as."""
    if rule.then in ("keep", "raise"):
        return shard.unique.first(key) or shard.memory.same(key, now_ms)
    return shard.unique.waiting(key) if may_replace else None


def _due_at_ms(shard: Shard, rule: UniqueRule, job: JobId, now_ms: int, delay_ms: int) -> int:
    """When a job runs that is replaced now: as the new one would, but not before a wait after a failed run is over."""
    record = shard.record_of(job)
    due_at_ms = after(now_ms, delay_ms) if delay_ms else 0
    if rule.max_wait_ms:
        latest_ms = after(record.enqueued_at_ms, rule.max_wait_ms)
        due_at_ms = min(due_at_ms, latest_ms) if latest_ms > now_ms else 0
    if record.attempt and record.state is State.DELAYED:
        due_at_ms = max(due_at_ms, record.due_at_ms)
    return due_at_ms
