"""Enqueue and erase jobs with tags in a cluster of engines."""

from __future__ import annotations

from tests.support.engine_cluster import Cluster, Peer
from zhero._model.rules.erasures import Erasure, key_of_tags
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.tags import tag_headers

ACME, ACME_2 = (("tenant", "acme"),), (("tenant", "acme2"),)
HOUR_MS = 3_600_000


def put(peer: Peer, tags, count=1, delay_ms=HOUR_MS, extra=()) -> list:
    jobs = [(peer.cluster.new_id(), NO_PARAMS) for _ in range(count)]
    return peer.ask_and_wait(Enqueue("t", jobs, delay_ms=delay_ms, carried=(*tag_headers(tags), *extra))).jobs


def erase(peer: Peer, key=None) -> ErasureState:
    state = peer.ask_and_wait(EraseJobs())
    call = EraseJobs([key or key_of_tags(ACME)], state.wall_ms + 1, clocks=state.clocks)
    for _ in range(100):
        if not (state := peer.ask_and_wait(call := call.with_new_members(state))).scrubbing:
            return state
        peer.cluster.run(50)
    raise AssertionError(state)


def erasure_at(key: bytes, at_ms: int) -> tuple[bytes, Erasure]:
    """Return an item for `Erasures.adding`, as a cluster with equal clocks would store it."""
    return key, Erasure(at_ms, at_ms)


def shards(cluster: Cluster) -> list:
    statuses = [peer.engine.status for name, peer in cluster.peers.items() if "before" not in name]
    return [copy.shard for status in statuses for copy in (*status.shards, *dict(status.replicas).values())]


def stored(cluster: Cluster) -> set:
    return {job for it in shards(cluster) for job in (*it.live(), *it.dead, *it.results.with_outcomes())}
