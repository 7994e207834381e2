"""Copies of an own shard never mistake a transferred job for a finished one, however they diverge and merge."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from tests.support.shard_logs import HEADER
from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.replication.log import ShardLog
from zhero._core.shard import transferred
from zhero._core.shard.shard import Shard
from zhero._core.shard.snapshot import export_all, export_lineage, export_schedules
from zhero._model.schema.entries import Done, Moved, Put, TransferStarted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation
from zhero._model.schema.values import Outcome, Status

STEPS = ("put", "put", "finish", "transfer", "transfer", "fork", "fork", "merge")
NUMBER = st.integers(0, 7)


class Copies:
    """Copies of own shards, and what has really happened to their jobs."""

    def __init__(self):
        self.count = 0
        self.logs = [self.new_log()]
        self.origins, self.finished = [], set()

    def new_log(self):
        self.count += 1
        return ShardLog(Shard("own", Incarnation(NodeId(bytes(16)), self.count, 0), 1, Limits(backups=0)))

    def merge_into(self, target, source, *, has_records=True):
        included = export_lineage(source.shard, source.id, source.last_index)
        included = included if has_records else replace(included, transferred=[], complete_logs=[])
        merge = ShardMerge(target, source.id, included)
        for chunk in (*export_all(source.shard), export_schedules(source.shard)):
            merge.add(chunk, 1_000)
            self.check(target)
        merge.finish(1_000)
        return target

    def step(self, name, first, second):
        log = self.logs[first % len(self.logs)]
        live = sorted(log.shard.live())
        job = live[second % len(live)] if live else None
        if name == "put":
            job = JobId(len(self.origins) + 1)
            log.append(Put(HEADER, [(job, b"")], 1_000, 0))
            self.origins += log.shard.lineage.export([job])
        elif name == "finish" and job:
            log.append(Done([job], [Outcome(Status.CANCELLED)], 1_000))
            log.shard.results.expire(10**9)  # Only the origin shows that the job has finished.
            self.finished.add(job)
        elif name == "transfer" and job:
            log.append(TransferStarted([job]))
            log.append(Moved([job]))
        elif name == "fork":
            self.logs.append(self.merge_into(self.new_log(), log))
        elif name == "pass through 0.3.0":
            self.logs[self.logs.index(log)] = self.merge_into(self.new_log(), log, has_records=False)
        elif name == "merge" and (source := self.logs[second % len(self.logs)]) is not log:
            self.merge_into(log, source)
        for item in self.logs:
            self.check(item)

    def shown_as_finished(self, log):
        return {origin[0] for origin in self.origins if log.shard.has_finished(*origin)}

    def check(self, log):
        assert self.shown_as_finished(log) <= self.finished


def steps_of(*names):
    return st.lists(st.tuples(st.sampled_from(names), NUMBER, NUMBER), min_size=10, max_size=40)


@search_settings(200)
@given(steps_of(*STEPS))
def test_merge_of_all_copies_shows_exactly_the_finished_jobs(steps) -> None:
    copies = Copies()
    for step in steps:
        copies.step(*step)
    merged = copies.new_log()
    for log in copies.logs:
        copies.merge_into(merged, log)
    assert copies.shown_as_finished(merged) == copies.finished


@search_settings(200)
@given(steps_of(*STEPS, "pass through 0.3.0"), st.sampled_from([1, 2, 100]))
def test_copy_that_lacks_records_shows_no_unfinished_job_as_finished(steps, max_count) -> None:
    copies = Copies()
    with patch.object(transferred, "TRANSFERRED_MAX_COUNT", max_count):
        for step in steps:
            copies.step(*step)
        for log in copies.logs[1:]:
            copies.check(copies.merge_into(copies.logs[0], log))
