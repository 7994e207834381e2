"""The merge of two copies that both hold a job."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest

from tests.support.shard_logs import HEADER, merged, new_log
from zhero._core.failover.hold import Hold, HoldReason
from zhero._core.shard.lineage import log_id_of
from zhero._model.schema.entries import Assigned, Put, RetryAt
from zhero._model.schema.ids import JobId
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.values import JobState, Outcome, Status

JOB = JobId(1)


@pytest.mark.parametrize("is_at_most_once", [True, False])
def test_returned_at_most_once_job_forgets_the_worker_of_an_older_copy(is_at_most_once: bool) -> None:
    original = new_log("original")
    worker = original.primary
    original.append(Put(replace(HEADER, once=is_at_most_once), [(JOB, NO_PARAMS)], 0))
    original.append(Assigned([JOB], worker))
    older, newer = merged("older", original), merged("newer", original)
    newer.append(RetryAt(JOB, Outcome(Status.SKIPPED), 1_000, uses_retry=False))
    for log in (older, newer):
        Hold(HoldReason.OUTDATED, awaited_log=log_id_of(log.id)).apply_to_shard(log, 1_000)

    for sources in permutations((older, newer)):
        record = merged("both", *sources).shard.jobs.record_of(JOB)
        assert record.state is JobState.HELD
        assert record.former_worker == (None if is_at_most_once else worker)
