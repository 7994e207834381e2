"""Large arguments are sent once to a worker that is also a backup of the job's shard."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._model.codec.values import encode
from zhero._model.schema.limits import Limits
from zhero._model.schema.messages import AssignJobs

LARGE, SMALL = encode({"data": "x" * 20_000}, "params"), encode({"data": "x"}, "params")


def primary_and_worker(limits=None):
    cluster = form_cluster("a", "b", slots=0, limits=limits)
    primary, worker = cluster.peers.values()
    worker.do(partial(worker.engine.executor.set_capacity, 4))
    cluster.run(1_000)
    cluster.frames.clear()
    return cluster, primary, worker


def sent_params(cluster):
    messages = [message for frame in cluster.frames for message in frame.reliable if type(message) is AssignJobs]
    return [run.params for message in messages for run in message.runs]


@pytest.mark.parametrize("count", variants([1, 10], in_ci=[10]))
@pytest.mark.parametrize(
    ("params", "sent"), variants([(LARGE, b""), (SMALL, SMALL)], in_ci=[(LARGE, b"")]), ids=["large", "small"]
)
def test_backup_reads_large_arguments_from_its_replica(params, sent, count):
    cluster, primary, worker = primary_and_worker()
    assert primary.outcomes(primary.put("t", count, params=params)) == {"succeeded": count}
    assert [run.params for run in worker.runs] == [params] * count
    assert sent_params(cluster) == [sent] * count


def test_worker_without_a_replica_gets_the_arguments():
    cluster, primary, _ = primary_and_worker(Limits(backups=0))
    assert primary.outcomes(primary.put("t", params=LARGE)) == {"succeeded": 1}
    assert sent_params(cluster) == [LARGE]


def test_backup_that_has_dropped_its_replica_returns_the_job():
    cluster, primary, worker = primary_and_worker()
    jobs = primary.put("t", params=LARGE)
    worker.engine.status.replicas.drop(primary.engine.status.shards.own.id)
    assert primary.outcomes(jobs) == {"succeeded": 1}
    assert [(run.params, run.attempt) for run in worker.runs] == [(LARGE, 1)]
    assert len(sent_params(cluster)) == 2
