"""A repeated enqueue call is accepted only when the first call's jobs are stored as promised."""

from __future__ import annotations

from dataclasses import replace

from tests.unit.engine_cluster import T, form_cluster
from zhero.core.schema.payloads import NO_PARAMS
from zhero.core.schema.requests import Accepted, Enqueue
from zhero.core.schema.values import UniqueRule


def test_repetition_waits_for_replication_although_a_deploy_has_changed_its_queue() -> None:
    cluster = form_cluster("a", "b", slots=0)
    owner, backup = cluster.peers.values()
    owner.define(replace(T, version=1, unique=UniqueRule()))
    cluster.run(1_000)
    backup.stopped = True
    call = Enqueue("t", [(cluster.new_id(), NO_PARAMS)])
    owner.ask(call)
    owner.define(replace(T, version=2))
    ref = owner.ask(call)
    cluster.run(500)
    assert ref not in owner.replies
    backup.stopped = False
    cluster.run(2_000)
    assert owner.replies[ref] == Accepted([call.jobs[0][0]])
