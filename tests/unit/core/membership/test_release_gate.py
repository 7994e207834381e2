"""Tests of the refusal of nodes and clients that run zhero 0.4.0 or earlier."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, T, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.events import PeerJoined, PeerMisbehaved, PeerOutdated, Rejoined
from zhero._model.schema.gossip import MemberUpdates, SyncMembers
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate
from zhero._model.schema.messages import Frame, Message, Rejected
from zhero._model.schema.requests import (
    ActionResult,
    Hello,
    Leave,
    LeaveResult,
    Refusal,
    Refused,
    SaveCheckpoint,
    Welcome,
)
from zhero._model.schema.values import OLD_STEP_RECORD_PREFIX, STEP_RECORD_PREFIX
from zhero._model.views.event_table import UNTRUSTED_MAX_LENGTH


def update_of(
    name: str, version: str = "0.4.0.dev0", state: MemberState = MemberState.ALIVE, join_number: int = 7
) -> MemberUpdate:
    """Return an update about a node that is not part of the test cluster."""
    incarnation = Incarnation(NodeId(name.encode().ljust(16, b".")), 1, 0)
    return MemberUpdate(MemberInfo(incarnation, name, f"tcp://{name}:1", 1, version), state, 0, join_number)


OLD = update_of("old")


def receive(peer: Peer, sender: Incarnation, message: Message) -> None:
    peer.do(partial(peer.engine.receive, Frame(sender, None, [message])))


def replies_to(peer: Peer, sender: MemberInfo, message: Message) -> list[Message]:
    """Return what a peer sends back on the connection of a process that is not a member."""
    peer.links[sender.incarnation] = sender
    receive(peer, sender.incarnation, message)
    return [item for frame in peer.cluster.frames if frame.to == sender.incarnation for item in frame.messages]


def admission_of(peer: Peer) -> MemberUpdate:
    return MemberUpdate(peer.engine.status.me, MemberState.ALIVE, 0, 9)


def assert_names_upgrade_path(reply: Message) -> None:
    assert isinstance(reply, Rejected)
    assert "to 0.5.0 first, one release at a time, or stop all nodes" in reply.reason
    assert len(reply.reason) <= UNTRUSTED_MAX_LENGTH  # zhero 0.2.0 has the same limit, and cuts off the rest


@pytest.mark.parametrize("version", variants(["0.1.0", "0.2.0", "0.3.0.dev0", "0.4.0.dev0", "0.4.0"], in_ci=["0.1.0"]))
@pytest.mark.parametrize("join_number", variants([0, 1], in_ci=[1]), ids=["starting", "member of another cluster"])
def test_member_rejects_an_outdated_node_and_reports_it_once(version: str, join_number: int) -> None:
    peer, old = form_cluster("a").peers["a"], update_of("old", version, join_number=join_number)
    request = SyncMembers([old, update_of("other", "0.5.0.dev0")], wants_reply=True)
    replies_to(peer, old.member, request)
    first, second = replies_to(peer, old.member, request)
    assert_names_upgrade_path(first)
    assert second == first
    assert peer.member_names == ["a"]
    assert peer.events_of(PeerOutdated) == [PeerOutdated(old.member, is_fatal=False)]


@pytest.mark.parametrize(
    "version", variants(["0.5.0.dev0", "0.5.0", "0.10.0", "0.20.1", "0.30.0", "1.0.0"], in_ci=["0.5.0.dev0"])
)
def test_member_admits_later_releases(version: str) -> None:
    peer, new = form_cluster("a").peers["a"], update_of("new", version, join_number=0)
    receive(peer, new.member.incarnation, SyncMembers([new], wants_reply=True))
    assert peer.member_names == ["a", "new"]


def test_member_is_not_refused_because_of_a_false_message() -> None:
    cluster = form_cluster("a", "b")
    cluster.faulty.add("b")
    a, b = cluster.peers.values()
    false_update = MemberUpdate(replace(b.engine.status.me, version="0.1.0"), MemberState.ALIVE, 0, 2)
    messages: list[Message] = [Hello(can_fetch_payloads=False), SyncMembers([false_update], wants_reply=False)]
    for frame in (Frame(b.incarnation, None, messages), Frame(b.incarnation, None, messages[1:])):
        a.do(partial(a.engine.receive, frame))
    assert not cluster.sent(Rejected)
    assert a.member_names == ["a", "b"]


def test_refused_node_cannot_declare_a_member_dead() -> None:
    peer = form_cluster("a").peers["a"]
    receive(peer, OLD.member.incarnation, SyncMembers([OLD], wants_reply=True))
    receive(peer, OLD.member.incarnation, MemberUpdates([MemberUpdate(peer.engine.status.me, MemberState.DEAD, 9, 1)]))
    assert not peer.events_of(Rejoined)


@pytest.mark.parametrize("kind", variants([MemberUpdates, SyncMembers], in_ci=[MemberUpdates]))
def test_member_ignores_only_the_gossip_about_an_outdated_node(kind: type[Message]) -> None:
    a, b = form_cluster("a", "b").peers.values()
    updates = [MemberUpdate(b.engine.status.me, MemberState.ALIVE, 0, 2), OLD, update_of("new", "0.5.0.dev0")]
    receive(a, b.incarnation, MemberUpdates(updates) if kind is MemberUpdates else SyncMembers(updates, False))
    assert sorted(a.member_names) == ["a", "b", "new"]
    assert a.events_of(PeerOutdated) == [PeerOutdated(OLD.member, is_fatal=False)]


@pytest.mark.parametrize(
    "is_gossip", variants([False, True], in_ci=[True]), ids=["outdated seed", "seed with an outdated member"]
)
def test_starting_node_neither_joins_nor_founds_a_cluster(is_gossip: bool) -> None:
    cluster = Cluster()
    peer = cluster.start("a", "old", "seed")
    peer.define(T)
    peer.put(T.name)
    enqueue = peer.last_ref
    updates = [*[update_of("seed", "0.5.0.dev0")] * is_gossip, OLD, admission_of(peer)]
    receive(peer, updates[0].member.incarnation, SyncMembers(updates, wants_reply=False))
    assert peer.events_of(PeerOutdated) == [PeerOutdated(OLD.member, is_fatal=True)]

    late = update_of("late", "0.5.0.dev0")
    receive(peer, late.member.incarnation, SyncMembers([late, admission_of(peer)], wants_reply=False))
    cluster.run(120_000)
    assert not peer.engine.status.has_joined
    assert not peer.events_of(PeerJoined)

    assert peer.ask_and_wait(Leave(0)) == LeaveResult(0)
    assert isinstance(peer.replies[enqueue], Refused)


def test_node_that_gives_up_withdraws_from_all_listed_members() -> None:
    cluster = form_cluster("member")
    peer, member = cluster.start("a", "old"), cluster.peers["member"]
    listed = MemberUpdate(member.engine.status.me, MemberState.ALIVE, 0, 1)
    receive(member, peer.incarnation, SyncMembers([admission_of(peer)], wants_reply=False))
    member.inbox.clear()
    peer.inbox.clear()
    cluster.cut("member", "a", both=False)
    assert member.member_names == ["member", "a"]
    receive(peer, OLD.member.incarnation, SyncMembers([OLD, listed, admission_of(peer)], wants_reply=False))
    peer.ask_and_wait(Leave(0))
    cluster.run(10)
    assert member.member_names == ["member"]


@pytest.mark.parametrize("state", variants([MemberState.DEAD, MemberState.LEFT], in_ci=[MemberState.DEAD]))
def test_outdated_node_that_is_gone_does_not_prevent_joining(state: MemberState) -> None:
    peer, seed = Cluster().start("a", "seed"), update_of("seed", "0.5.0.dev0")
    receive(
        peer, seed.member.incarnation, SyncMembers([seed, update_of("old", state=state), admission_of(peer)], False)
    )
    assert peer.engine.status.has_joined
    assert not peer.events_of(PeerOutdated)


@pytest.mark.parametrize(
    "hello", [Hello(), Hello(True), Hello(True, "0.4.0")], ids=["0.2.0", "0.4.0", "stated release"]
)
def test_outdated_client_is_rejected(hello: Hello) -> None:
    peer = form_cluster("a").peers["a"]
    (reply,) = replies_to(peer, OLD.member, hello)
    assert_names_upgrade_path(reply)
    assert [event.peer for event in peer.events_of(PeerMisbehaved)] == [OLD.member.incarnation]


@pytest.mark.parametrize("release", variants(["0.5.0.dev0", "0.6.0", "0.30.0"], in_ci=["0.5.0.dev0"]))
def test_supported_client_is_welcomed(release: str) -> None:
    peer = form_cluster("a").peers["a"]
    assert [type(reply) for reply in replies_to(peer, OLD.member, Hello(True, release))] == [Welcome]


def start_job() -> tuple[Peer, partial[SaveCheckpoint]]:
    peer = form_cluster("a", run_duration_ms=None).peers["a"]
    (job,) = peer.put("t")
    peer.cluster.until(lambda: bool(peer.runs), 1_000)
    return peer, partial(SaveCheckpoint, job, offset=0)


def join_previous_release(peer: Peer) -> None:
    old = update_of("old", "0.5.0.dev0", join_number=0)
    receive(peer, old.member.incarnation, SyncMembers([old], wants_reply=True))


@pytest.mark.parametrize(("prefix", "members"), [(OLD_STEP_RECORD_PREFIX, ["a", "old"]), (STEP_RECORD_PREFIX, ["a"])])
def test_new_step_record_keeps_the_previous_release_out(prefix: bytes, members: list[str]) -> None:
    peer, save = start_job()
    assert peer.ask_and_wait(save(prefix)) == ActionResult(True)
    join_previous_release(peer)
    assert peer.member_names == members


def test_new_step_record_is_refused_once_the_previous_release_has_joined() -> None:
    peer, save = start_job()
    join_previous_release(peer)
    answer = peer.ask_and_wait(save(STEP_RECORD_PREFIX))
    assert isinstance(answer, Refused)
    assert answer.reason is Refusal.NOT_UPGRADED
