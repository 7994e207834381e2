"""Requests to the job history are cluster queries in which every member, including the local one, replies later."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.history import AskHistory, HistoryHooks, HistoryReplies
from zhero._model.schema.requests import Answer


def cluster_with_histories(silent: str = "") -> tuple[Cluster, list[str]]:
    """Return a cluster of "a", "b" and "c", and a list that names each member whose history receives a request."""
    cluster, asked = form_cluster("a", "b", "c"), list[str]()

    def serve(name: str, peer: Peer, ticket: int, request: bytes) -> None:
        asked.append(name)
        if name != silent:
            cluster.later(10, lambda: peer.do(partial(peer.engine.history.handle_reply, ticket, name.encode())), peer)

    for name, peer in cluster.peers.items():
        peer.engine.history.set_hooks(HistoryHooks(partial(serve, name, peer), lambda *_: None, lambda: True))
    return cluster, asked


def replied_and_silent(answer: Answer) -> tuple[list[str], list[str]]:
    assert isinstance(answer, HistoryReplies)
    assert all(reply.data.decode() == reply.member.name for reply in answer.replies)
    return sorted(reply.member.name for reply in answer.replies), answer.unreachable


def test_resent_request_reaches_each_history_once() -> None:
    cluster, asked = cluster_with_histories()
    node = cluster.peers["a"]
    ref = node.ask(AskHistory(b""))
    node.do(partial(node.engine.call, ref, AskHistory(b"")))
    cluster.until(lambda: ref in node.replies)
    assert replied_and_silent(node.replies[ref]) == (["a", "b", "c"], [])
    assert sorted(asked) == ["a", "b", "c"]


@pytest.mark.parametrize("name", variants(["a", "b"], in_ci=["a"]))
def test_request_for_one_member_reaches_no_other(name: str) -> None:
    cluster, asked = cluster_with_histories()
    answer = cluster.peers["a"].ask_and_wait(AskHistory(b"", cluster.peers[name].incarnation))
    assert replied_and_silent(answer) == ([name], [])
    assert asked == [name]


@pytest.mark.parametrize("name", variants(["a", "b"], in_ci=["a"]))
def test_silent_history_is_named(name: str) -> None:
    cluster, _ = cluster_with_histories(silent=name)
    answer = cluster.peers["a"].ask_and_wait(AskHistory(b""))
    assert replied_and_silent(answer) == (sorted({"a", "b", "c"} - {name}), [name])


def test_member_that_dies_during_a_request_is_named() -> None:
    cluster, _ = cluster_with_histories()
    node = cluster.peers["a"]
    ref = node.ask(AskHistory(b""))
    cluster.kill("b")
    cluster.until(lambda: ref in node.replies)
    assert replied_and_silent(node.replies[ref]) == (["a", "c"], ["b"])


def test_request_above_the_limit_names_all_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zhero._core.calls.gather.HISTORY_QUERIES_MAX_COUNT", 1)
    cluster, _ = cluster_with_histories()
    node = cluster.peers["a"]
    node.ask(AskHistory(b""))
    assert replied_and_silent(node.ask_and_wait(AskHistory(b""))) == ([], ["a", "b", "c"])
