"""Copies of a shard that have changed independently agree after merging, in whatever order they merge."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from tests.support.shard_logs import DUE_MS, HEADER, merged, new_log
from zhero._core.replication.log import ShardLog
from zhero._core.shard.other_ids import unpack_aliases
from zhero._model.schema.constraints import UniqueKey
from zhero._model.schema.entries import Assigned, CheckpointSaved, Done, Due, Put, Replaced, RetryAt, TransferStarted
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import SUCCEEDED, JobState, Outcome, Status

JOBS = [JobId(number) for number in range(1, 4)]
KINDS = ["enqueue", "replace", "checkpoint", "retry", "finish", "cancel", "transfer", "resubmit", "alias", "supersede"]

changes = st.lists(
    st.tuples(
        st.sampled_from(KINDS),
        st.sampled_from(JOBS),
        st.sampled_from([b"x", b"y", b"z"]),
    ),
    max_size=6,
)


def original() -> ShardLog:
    log = new_log("original")
    log.append(Put(HEADER, [(job, b"first") for job in JOBS], 1_000, DUE_MS))
    return log


def changed(name: str, base: ShardLog, steps: list[tuple[str, JobId, bytes]]) -> ShardLog:
    """Return a shard that has taken over `base` and made these changes, so long ago that its tombstones are gone."""
    log = merged(name, base)
    for number, (kind, job, value) in enumerate(steps):
        if kind == "enqueue":
            log.append(Put(HEADER, [(JobId(int.from_bytes(name.encode()) << 8 | number), value)], 1_000, DUE_MS))
        elif log.shard.jobs.state(job) is not JobState.DELAYED or log.shard.jobs.is_transferring(job):
            continue
        elif kind == "transfer":
            log.append(TransferStarted([job]))
        elif kind == "replace":
            log.append(Replaced(job, value, DUE_MS))
        elif kind == "resubmit":
            header = replace(HEADER, priority=value[0] - 120, carried=(("user", name),), unique=UniqueKey(b"key"))
            log.append(Replaced(job, b"x", DUE_MS, header=header))
        elif kind == "alias":
            log.append(Done([], [], 1_000, ((JobId(1_000 * job + value[0]), job),)))
        elif kind == "supersede":
            log.append(Done([], [], 1_000, ((job, JobId(value[0])),)))
        elif kind == "cancel":
            log.append(Done([job], [Outcome(Status.CANCELLED)], 1_000))
        else:
            log.append(Due([job]))
            log.append(Assigned([job], log.primary))
            if kind == "checkpoint":
                log.append(CheckpointSaved(job, value))
            failed = RetryAt(job, Outcome(Status.FAILED), DUE_MS, uses_retry=kind == "retry")
            log.append(Done([job], [SUCCEEDED], 1_000) if kind == "finish" else failed)
    log.shard.results.expire(10**8)
    return log


def contents(log: ShardLog) -> dict[JobId, tuple[object, ...]]:
    """Return the state, arguments, options, progress, successor, aliases and transfer of each live job."""
    shard, found = log.shard, {}
    for job in list(shard.jobs.live()):
        info, record = shard.info(job), shard.jobs.record(job)
        extra = (b"", 0, b"") if record is None else (record.checkpoint, record.superseded_by, record.aliases)
        options = info.priority, info.carried
        found[job] = (info.state, info.params, options, info.tries, *extra[:2], set(unpack_aliases(extra[2])))
        found[job] += (shard.jobs.is_transferring(job),)
    return found


@pytest.mark.release
@given(changes, changes, changes)
@search_settings(150)
def test_merge_is_commutative_associative_and_idempotent(a_steps, b_steps, c_steps) -> None:
    base = original()
    a, b, c = (changed(name, base, steps) for name, steps in (("a", a_steps), ("b", b_steps), ("c", c_steps)))
    expected = contents(merged("all", a, b, c))
    for first, second, third in permutations((a, b, c)):
        assert contents(merged("in order", first, second, third)) == expected
        assert contents(merged("grouped", first, merged("pair", second, third))) == expected
    assert contents(merged("repeated", a, b, a, c, b)) == expected


@given(changes, changes)
@search_settings(300)
def test_merging_old_and_new_versions_of_a_shard_gives_the_new_version(earlier_steps, later_steps) -> None:
    older = changed("a", original(), earlier_steps)
    newer = changed("b", older, later_steps)
    assert contents(merged("newer first", newer, older)) == contents(newer)
    assert contents(merged("older first", older, newer)) == contents(newer)
