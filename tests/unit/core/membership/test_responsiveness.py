"""A member that sends heartbeats but answers no requests is reported; a blocked event loop is not."""

from tests.support.engine_cluster import Cluster
from zhero._model.schema.events import PeerUnresponsive
from zhero._model.schema.values import TaskSpec


def pair():
    cluster = Cluster()
    a, b = cluster.start("a"), cluster.start("b", "a")
    a.define(TaskSpec("hello"))
    cluster.run(3_000)
    return cluster, a, b


def reports(peer):
    return [(event.member.name, event.is_over) for event in peer.events_of(PeerUnresponsive)]


def drop_requests(cluster, monkeypatch):
    """Heartbeats do not pass through `carry`, so they still arrive."""
    monkeypatch.setattr(cluster, "deliver", lambda *_: None)


def test_member_is_reported_once_when_it_becomes_unresponsive_and_once_on_recovery(monkeypatch):
    cluster, a, _ = pair()
    with monkeypatch.context() as patch:
        drop_requests(cluster, patch)
        a.put("hello")
        cluster.run(30_000)
        assert reports(a) == [("b", False)]
    cluster.run(15_000)
    assert reports(a) == [("b", False), ("b", True)]


def test_member_with_a_blocked_event_loop_is_not_reported_as_unresponsive(monkeypatch):
    cluster, a, b = pair()
    b.blocked_since_ms = cluster.now_ms
    drop_requests(cluster, monkeypatch)
    a.put("hello")
    cluster.run(30_000)
    assert a.member_names == ["a", "b"]
    assert reports(a) == []
