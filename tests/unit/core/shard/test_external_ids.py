"""Finding jobs by their Celery task id, without a search of the other jobs."""

import msgpack
import pytest

from tests.support.engine_cluster import form_cluster
from tests.support.seeds import variants
from zhero._core.shard.other_ids import ExternalIds
from zhero._model.codec.for_engine import CELERY_IDS
from zhero._model.schema.limits import UNPACKED_BYTES
from zhero._model.schema.requests import Leave, ListJobs


def params(celery_id, **before):
    return msgpack.packb({**before, "_celery_id": celery_id, "_celery_message": b"message"})


@pytest.mark.parametrize("celery_id", ["7", "é" * 20, "x" * 255, "x" * 256])
@pytest.mark.parametrize("before", [{}, {"a": {"_celery_id": "inner"}}, {"a": "a" * UNPACKED_BYTES}])
def test_job_is_found_whatever_its_id_and_its_other_arguments(celery_id, before):
    index = ExternalIds(CELERY_IDS, {1, 2, 3}.__contains__)
    index.add([(1, params(celery_id, **before)), (2, params("other")), (3, msgpack.packb({"x": celery_id}))])
    assert index.find(celery_id) == [1]


def test_finished_jobs_leave_the_index():
    stored = {0}
    index = ExternalIds(CELERY_IDS, stored.__contains__)
    index.add([(0, params("kept"))])
    for job in range(1, 1_000):
        stored.add(job)
        index.add([(job, params(str(job)))])
        stored.remove(job)
    assert (index.find("kept"), index.find("999")) == ([0], [])
    assert len(index) < 10


@pytest.mark.parametrize("delay_ms", variants([0, 60_000], in_ci=[60_000]))
@pytest.mark.parametrize("event", variants(["none", "leave", "kill"], in_ci=["none"]))
def test_lookup_examines_only_the_indexed_job_also_after_it_has_moved(event, delay_ms):
    cluster = form_cluster("a", "b", "c", run_duration_ms=30_000)
    primary = next(peer for peer in cluster.peers.values() if peer.is_owner)
    caller = next(peer for peer in cluster.peers.values() if peer is not primary)
    primary.put("t", 40, delay_ms=delay_ms, params=params("other", mention="wanted"))
    wanted = primary.put("t", 1, delay_ms=delay_ms, params=params("wanted"))
    cluster.run(500)
    if event == "leave":
        primary.ask(Leave(0))
    elif event == "kill":
        cluster.kill(primary.name)
    cluster.run(10_000)
    assert caller.ask_and_wait(ListJobs(text="wanted")).total == 41
    assert [info.job for info in caller.ask_and_wait(ListJobs(text="wanted", is_external_id=True)).jobs] == wanted
