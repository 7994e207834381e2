"""A stopping node names the reason why it has not left yet."""

from tests.support.engine_cluster import form_cluster
from zhero._core.draining.reasons_to_stay import Stay
from zhero._model.schema.requests import Leave, LeaveResult


def reasons_until_left(cluster, peer, call):
    """Stop a node, and return its reasons to stay in the order of their first occurrence."""
    reasons = {}
    ref = peer.ask(call)

    def has_left():
        reasons[peer.engine.status.reason_to_stay] = None
        return isinstance(peer.replies.get(ref), LeaveResult)

    cluster.until(has_left, 60_000)
    return list(reasons)


def test_idle_node_has_no_reason_to_stay():
    cluster = form_cluster("a")
    assert reasons_until_left(cluster, cluster.peers["a"], Leave(5_000)) == [None]


def test_node_stays_for_its_run_and_then_for_the_interruption():
    cluster = form_cluster("a", run_duration_ms=600_000)
    peer = cluster.peers["a"]
    (job,) = peer.put("t")
    cluster.until(lambda: job in peer.executing)
    assert reasons_until_left(cluster, peer, Leave(5_000)) == [Stay.OWN_RUNS, Stay.INTERRUPTED_RUNS, None]


def test_node_stays_until_its_shards_have_moved():
    cluster = form_cluster("a", "b")
    owner = next(peer for peer in cluster.peers.values() if peer.is_owner)
    owner.put("t", delay_ms=600_000)
    cluster.run(500)
    reasons = reasons_until_left(cluster, owner, Leave(5_000))
    assert (reasons[0], reasons[-1]) == (Stay.MOVING_SHARDS, None)


def test_last_node_without_a_journal_waits_for_a_successor():
    cluster = form_cluster("a", "b")
    cluster.kill("b")
    cluster.run(5_000)
    peer = cluster.peers["a"]
    peer.put("t", delay_ms=600_000)
    assert reasons_until_left(cluster, peer, Leave(5_000)) == [Stay.SUCCESSOR, None]
