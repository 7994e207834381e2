"""Membership: joining, failure detection, refuting suspicions, leaving, and merging member lists."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.engine_cluster import Cluster, Peer, form_cluster
from tests.support.seeds import variants
from zhero._model.schema.events import (
    DeathCause,
    IdentityTaken,
    Joined,
    MembershipConfirmed,
    PeerDied,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    ProcessPaused,
    Rejoined,
    SuspicionCleared,
)
from zhero._model.schema.gossip import IndirectProbe, MemberUpdates, Ping, SyncMembers
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import MEMBER_TEXT_MAX_LENGTH, NUMBER_MAX, PROFILES, SOLO_AFTER_MS, Limits
from zhero._model.schema.members import Incarnation, MemberState, MemberUpdate, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import (
    Accepted,
    AwaitResult,
    ClusterStatus,
    CountJobs,
    Enqueue,
    FindJob,
    GetStatus,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    LeaveResult,
    ListJobs,
)
from zhero._model.schema.values import SUCCEEDED, Disposition, JobState, RunReport, TaskSpec

LAN = PROFILES["lan"]
HELLO = TaskSpec("hello")


def three() -> tuple[Cluster, Peer, Peer, Peer]:
    """Return a stable cluster of three, and its members."""
    cluster = Cluster()
    peers = cluster.start("a"), cluster.start("b", "a"), cluster.start("c", "a")
    cluster.run(3_000)
    assert [peer.member_names for peer in peers] == [["a", "b", "c"]] * 3
    for peer in peers:
        peer.events.clear()
    return cluster, *peers


# --- joining ------------------------------------------------------------------------------------------------------


def test_node_without_seeds_starts_at_once() -> None:
    cluster = Cluster()
    alone = cluster.start("a")
    assert alone.engine.status.has_joined
    assert alone.engine.deadline_ms() is None


def test_node_joining_through_one_seed_learns_all_members() -> None:
    cluster = Cluster()
    cluster.start("a")
    cluster.start("b", "a")
    cluster.run(100)
    late = cluster.start("c", "b")
    cluster.run(100)
    assert {tuple(peer.member_names) for peer in cluster.peers.values()} == {("a", "b", "c")}
    assert late.events_of(Joined) == [Joined(3, 1)]
    assert [status.join_number for status in late.engine.status.members(cluster.now_ms)] == [1, 2, 3]


@pytest.mark.parametrize("has_disk", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize("seeds", variants(["a", "silent a"], in_ci=["a"]))
def test_new_member_starts_a_queued_job_immediately_after_joining(seeds: str, has_disk: bool) -> None:
    cluster = Cluster()
    primary = cluster.start("a", slots=0, has_disk=has_disk)
    primary.define(HELLO)
    jobs = primary.put("hello")  # with the replica, the messages to a new member need several frames
    cluster.run(1_000)
    worker = cluster.start("b", *seeds.split(), has_disk=has_disk)
    worker.define(HELLO)
    cluster.run(10 * cluster.latency_ms)
    assert [run.job for run in worker.runs] == jobs


def test_nodes_starting_together_form_one_cluster() -> None:
    cluster = Cluster()
    names = [f"n{number}" for number in range(20)]
    peers = [cluster.start(name, *(other for other in names if other != name)) for name in names]
    cluster.run(2_000)
    assert {tuple(sorted(peer.member_names)) for peer in peers} == {tuple(sorted(names))}
    numbers = [status.join_number for status in peers[7].engine.status.members(cluster.now_ms)]
    assert numbers.count(1) == 1
    assert peers[0].events_of(Joined)[0].join_number == 1  # it was started first


def test_node_starts_alone_if_its_seeds_are_unresponsive_and_merges_later() -> None:
    cluster = Cluster()
    early = cluster.start("a", "b")
    early.define(HELLO)
    ref = early.ask(Enqueue("hello", [(JobId(7), NO_PARAMS)]))
    cluster.run(SOLO_AFTER_MS - 10)
    assert not early.engine.status.has_joined
    assert ref not in early.replies  # another member may already have a job with this id
    cluster.run(20)
    assert early.engine.status.has_joined
    assert early.replies[ref] == Accepted([JobId(7)])
    late = cluster.start("b", "a")
    cluster.run(1_000)
    assert early.member_names == late.member_names == ["a", "b"]


def test_pending_enqueue_is_refused_if_the_node_shuts_down_while_joining() -> None:
    cluster = Cluster()
    early = cluster.start("a", "b")
    early.define(HELLO)
    ref = early.ask(Enqueue("hello", [(JobId(7), NO_PARAMS)]))
    leave = early.ask(Leave(0))
    assert type(early.replies[ref]).__name__ == "Refused"
    assert early.replies[leave] == LeaveResult(0)


def test_two_clusters_merge_through_common_member() -> None:
    cluster = Cluster()
    one = [cluster.start("a"), cluster.start("b", "a")]
    other = [cluster.start("x"), cluster.start("y", "x")]
    cluster.run(2_000)
    link = cluster.start("m", "b", "y")
    cluster.run(5_000)
    assert {tuple(sorted(peer.member_names)) for peer in [*one, *other, link]} == {("a", "b", "m", "x", "y")}


def test_members_learn_which_tasks_another_member_defines() -> None:
    cluster, a, b, _ = three()
    b.define(HELLO, TaskSpec("bye"))
    cluster.run(1_500)
    assert {status.member.name: status.tasks for status in a.engine.status.members(cluster.now_ms)} == {
        "a": [],
        "b": ["bye", "hello"],
        "c": [],
    }


# --- failure detection ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("size", variants([2, 3, 5], in_ci=[3]))
def test_killed_node_is_declared_dead_within_half_a_second(size: int) -> None:
    cluster = Cluster()
    names = [f"n{number}" for number in range(size)]
    peers = [cluster.start(name, *names[: min(1, number)]) for number, name in enumerate(names)]
    cluster.run(2_000)
    cluster.kill(names[-1])
    cluster.run(500)
    for peer in peers[:-1]:
        assert peer.member_names == names[:-1]
        assert {event.cause for event in peer.events_of(PeerDied)} <= {DeathCause.REFUSED, DeathCause.REPORTED}


def test_member_that_refuses_connections_is_declared_dead_without_confirmation_from_peers() -> None:
    cluster, a, b, c = three()
    b.stopped = True  # b would be asked to confirm, and cannot reply
    cluster.kill("c")
    cluster.run(LAN.refused_ms + 20)
    assert [event.cause for event in a.events_of(PeerDied)] == [DeathCause.REFUSED]
    assert c.incarnation not in a.links


def test_member_stays_alive_if_another_member_can_still_connect_to_it() -> None:
    cluster, a, _, c = three()
    a.report_connection_lost(c.incarnation)
    a.do(lambda now_ms: a.engine.network.handle_probe_result(c.incarnation, ProbeResult.GONE, now_ms))
    assert any(isinstance(message, IndirectProbe) for frame in cluster.frames[-3:] for message in frame.messages)
    cluster.run(1_000)
    assert a.events_of(PeerDied) == []
    assert a.member_names == ["a", "b", "c"]


@pytest.mark.parametrize("size", variants([2, 3], in_ci=[3]))
@pytest.mark.parametrize("span_ms", variants([100, 900], in_ci=[900]))
def test_no_member_is_declared_dead_when_a_firewall_briefly_refuses_connections(size: int, span_ms: int) -> None:
    """While firewall rules are reloaded, connections break and new ones are refused."""
    cluster = Cluster()
    names = [f"n{number}" for number in range(size)]
    peers = [cluster.start(name, *names[: min(1, number)]) for number, name in enumerate(names)]
    cluster.run(2_000)
    last = peers[-1]
    for peer in peers[:-1]:
        cluster.cut(peer.name, last.name)
        cluster.refused |= {(peer.name, last.name), (last.name, peer.name)}
        peer.report_connection_lost(last.incarnation)
        last.report_connection_lost(peer.incarnation)
    cluster.run(span_ms)
    cluster.heal()
    cluster.refused.clear()
    cluster.run(10_000)
    for peer in peers:
        assert peer.member_names == names
        assert peer.events_of(PeerDied) == []


@pytest.mark.parametrize("size", variants([2, 3], in_ci=[3]))
def test_node_killed_on_another_host_is_detected_in_about_a_second(size: int) -> None:
    cluster = Cluster()
    cluster.is_one_host = False
    names = [f"n{number}" for number in range(size)]
    peers = [cluster.start(name, *names[: min(1, number)]) for number, name in enumerate(names)]
    cluster.run(2_000)
    cluster.kill(names[-1])
    cluster.run(LAN.refused_ms + 1_100)
    for peer in peers[:-1]:
        assert {event.cause for event in peer.events_of(PeerDied)} <= {DeathCause.REFUSED, DeathCause.REPORTED}
        assert peer.member_names == names[:-1]


def test_member_without_a_first_heartbeat_is_not_declared_dead_on_a_connection_error() -> None:
    cluster = Cluster()
    a = cluster.start("a")
    cluster.cut("b", "a", both=False)
    b = cluster.start("b")
    a.do(lambda now_ms: a.engine.receive(_join_frame(b), now_ms))
    assert a.member_names == ["a", "b"]
    a.report_connection_lost(b.incarnation)
    cluster.run(10)
    assert a.events_of(PeerDied) == []  # its address may be reachable only from its own host


def test_messages_in_same_frame_as_join_request_are_handled() -> None:
    cluster = Cluster()
    a = cluster.start("a")
    cluster.cut("b", "a", both=False)
    cluster.cut("c", "a", both=False)
    b, c = cluster.start("b"), cluster.start("c")
    frame = _join_frame(b)
    frame.messages.append(MemberUpdates([replace(_update_of(c), join_number=3)]))
    a.do(lambda now_ms: a.engine.receive(frame, now_ms))
    assert a.member_names == ["a", "b", "c"]


@pytest.mark.parametrize(
    "text",
    variants(["c\n! died a", "\x1b[31mc", "c\u2028d", "c" * (MEMBER_TEXT_MAX_LENGTH + 1)], in_ci=["c\n! died a"]),
)
def test_member_with_unprintable_or_overlong_text_is_not_admitted(text: str) -> None:
    cluster = Cluster()
    cluster.faulty.update("bc")
    a = cluster.start("a")
    cluster.cut("b", "a", both=False)
    cluster.cut("c", "a", both=False)
    b, c = cluster.start("b"), cluster.start("c")
    other = replace(_update_of(c), join_number=3)
    frame = _join_frame(b)
    frame.messages.append(MemberUpdates([replace(other, member=replace(other.member, name=text))]))
    a.do(lambda now_ms: a.engine.receive(frame, now_ms))
    assert a.member_names == ["a", "b"]
    self_update = replace(_update_of(c), member=replace(c.engine.status.me, heartbeat_endpoint=text))
    a.do(lambda now_ms: a.engine.receive(Frame(c.incarnation, None, [SyncMembers([self_update], False)]), now_ms))
    assert a.member_names == ["a", "b"]
    assert sum(isinstance(event, PeerMisbehaved) for event in a.events) >= 2


@pytest.mark.parametrize("number", variants([-1, NUMBER_MAX + 1, 2**63, 2**64 - 1], in_ci=[-1]))
@pytest.mark.parametrize(
    "field", variants(["join_number", "refute_count", "boot", "rejoin_count", "pid"], in_ci=["join_number"])
)
def test_member_with_out_of_range_number_is_not_admitted(field: str, number: int) -> None:
    cluster = Cluster()
    cluster.faulty.update("bc")
    a = cluster.start("a")
    cluster.cut("b", "a", both=False)
    cluster.cut("c", "a", both=False)
    b, c = cluster.start("b"), cluster.start("c")
    update = replace(_update_of(c), join_number=3)
    if field in ("join_number", "refute_count"):
        update = replace(update, **{field: number})
    elif field == "pid":
        update = replace(update, member=replace(update.member, pid=number))
    else:
        update = replace(
            update, member=replace(update.member, incarnation=update.member.incarnation._replace(**{field: number}))
        )
    frame = _join_frame(b)
    frame.messages += [MemberUpdates([update]), SyncMembers([_update_of(b), update], False)]
    a.do(lambda now_ms: a.engine.receive(frame, now_ms))
    a.do(
        lambda now_ms: a.engine.receive(Frame(update.member.incarnation, None, [SyncMembers([update], False)]), now_ms)
    )
    assert a.member_names == ["a", "b"]
    assert len(a.events_of(PeerMisbehaved)) == 3
    assert a.engine.network.make_heartbeat(cluster.now_ms).messages


@pytest.mark.parametrize(
    "field", variants(["join_number", "slots", "busy", "age_ms", "at_ms", "full_percent"], in_ci=["join_number"])
)
def test_heartbeat_with_out_of_range_number_is_rejected(field: str) -> None:
    cluster, a, b, _ = three()
    cluster.faulty.add("b")
    heartbeat = b.engine.network.make_heartbeat(cluster.now_ms).messages[0]
    for number in (-1, 2**64 - 1):
        frame = Frame(b.incarnation, None, [replace(heartbeat, **{field: number})])
        a.do(lambda now_ms, frame=frame: a.engine.receive(frame, now_ms))
    assert len(a.events_of(PeerMisbehaved)) == 2
    assert a.engine.network.make_heartbeat(cluster.now_ms).messages


def test_node_can_join_when_another_member_has_the_largest_possible_sequence_number() -> None:
    cluster = Cluster()
    a = cluster.start("a")
    cluster.cut("b", "a", both=False)
    b = cluster.start("b")
    highest = replace(_update_of(b), join_number=NUMBER_MAX)
    a.do(lambda now_ms: a.engine.receive(Frame(b.incarnation, None, [SyncMembers([highest], False)]), now_ms))
    c = cluster.start("c", "a")
    cluster.run(1_000)
    assert "c" in a.member_names
    assert c.engine.status.has_joined


def _join_frame(peer: Peer) -> Frame:
    return Frame(peer.incarnation, None, [SyncMembers([_update_of(peer)], False)])


def _update_of(peer: Peer) -> MemberUpdate:
    return MemberUpdate(peer.engine.status.me, MemberState.ALIVE, 0, 0)


def test_suspended_node_is_first_suspected_and_then_declared_dead() -> None:
    cluster, a, b, c = three()
    c.stopped = True
    cluster.run(LAN.silence_ms + 3 * LAN.ping_ms + LAN.heartbeat_ms)
    assert [status.state for status in a.engine.status.members(cluster.now_ms)][2] is MemberState.SUSPECT
    cluster.run(LAN.suspicion_ms + 1_500)
    assert a.member_names == b.member_names == ["a", "b"]
    assert {event.cause for event in a.events_of(PeerDied) + b.events_of(PeerDied)} <= {
        DeathCause.SILENT,
        DeathCause.REPORTED,
    }


def test_briefly_suspended_node_is_no_longer_suspected_after_it_resumes() -> None:
    cluster, a, b, c = three()
    c.stopped = True
    cluster.run(4_500)
    assert a.events_of(PeerSuspected)
    c.stopped = False
    cluster.run(1_000)
    assert a.events_of(SuspicionCleared)
    assert b.events_of(SuspicionCleared)
    assert a.events_of(PeerDied) == []
    assert c.incarnation.rejoin_count == 0
    assert [type(event) for event in c.events if isinstance(event, ProcessPaused | MembershipConfirmed)] == [
        ProcessPaused,
        MembershipConfirmed,
    ]


def test_node_confirms_its_membership_after_a_process_pause_on_a_slow_network() -> None:
    cluster, _, _, c = three()
    cluster.latency_ms = LAN.ping_ms
    c.stopped = True
    cluster.run(4_500)
    c.stopped = False
    cluster.run(3 * LAN.ping_ms)
    assert [type(event) for event in c.events if isinstance(event, ProcessPaused | MembershipConfirmed)] == [
        ProcessPaused,
        MembershipConfirmed,
    ]


def test_node_that_was_declared_dead_rejoins_with_a_new_incarnation() -> None:
    cluster, a, b, c = three()
    c.stopped = True
    cluster.run(12_000)
    assert a.member_names == ["a", "b"]
    c.stopped = False
    cluster.run(3_000)
    assert a.member_names == b.member_names == c.member_names == ["a", "b", "c"]
    assert c.incarnation.rejoin_count == 1
    assert c.events_of(Rejoined) == [Rejoined(c.incarnation)]
    assert a.incarnation.rejoin_count == b.incarnation.rejoin_count == 0


def test_rejoined_node_keeps_its_running_job() -> None:
    cluster, a, b, c = three()
    c.define(HELLO, TaskSpec("tell", scope="all"))
    c.ask(Enqueue("hello", [(JobId(7), NO_PARAMS)]))
    c.ask(Enqueue("tell", [(JobId(8), NO_PARAMS)]))
    cluster.run(10)
    assert len(c.runs) == 2
    c.do(partial(c.engine.executor.handle_started, [run.job for run in c.runs]))
    c.stopped = True
    cluster.run(12_000)
    c.stopped = False
    cluster.run(3_000)
    assert c.incarnation.rejoin_count == 1
    ref = a.ask(ListJobs())
    cluster.run(50)
    listed = a.replies[ref]
    assert isinstance(listed, JobList)
    (info,) = listed.jobs  # a broadcast's child job is lost with its member
    assert (info.job, info.node, info.primary, info.state) == (
        JobId(7),
        c.incarnation,
        a.incarnation,
        JobState.RUNNING,
    )
    assert len(c.runs) == 2
    sent = len(cluster.frames)
    cluster.run(3_000)
    assert len(cluster.frames) - sent < 10
    ref = b.ask(AwaitResult(JobId(7)))
    cluster.run(10)
    c.do(partial(c.engine.executor.handle_finished, [RunReport(JobId(7), 1, Disposition.DONE, SUCCEEDED)]))
    cluster.run(10)
    assert b.replies[ref] == JobResult(JobId(7), SUCCEEDED)


def test_node_with_a_blocked_event_loop_is_lagging_but_not_dead() -> None:
    cluster, a, b, c = three()
    c.blocked_since_ms = cluster.now_ms
    cluster.run(30_000)
    assert [event.lagging for event in a.events_of(PeerLagging)] == [True]
    assert a.events_of(PeerSuspected) == b.events_of(PeerSuspected) == []
    c.blocked_since_ms = None
    cluster.run(3_000)
    assert [event.lagging for event in a.events_of(PeerLagging)] == [True, False]
    assert c.events_of(PeerSuspected) == []  # a local pause does not count as the silence of others


def test_repeatedly_blocked_loop_is_reported_as_lagging_once() -> None:
    cluster, a, _, c = three()
    for _ in range(10):
        c.blocked_since_ms = cluster.now_ms
        cluster.run(2_000)
        c.blocked_since_ms = None
        cluster.run(1)
    assert [event.lagging for event in a.events_of(PeerLagging)] == [True]


def test_new_process_on_same_port_replaces_old_member() -> None:
    cluster, a, b, c = three()
    new = cluster.restart("c", "a")
    cluster.run(1_000)
    assert a.member_names == b.member_names == new.member_names == ["a", "b", "c"]
    assert c.incarnation not in a.links
    assert new.incarnation in a.links


def test_restarted_node_without_seeds_is_found_by_former_peers() -> None:
    cluster, _, b, _ = three()
    new = cluster.restart("a")
    cluster.run(4_000)  # less than the time to declare the old process dead
    assert new.member_names == b.member_names
    assert sorted(b.member_names) == ["a", "b", "c"]


def test_fifty_restarts_leave_no_stale_members() -> None:
    cluster, a, b, _ = three()
    for _ in range(50):
        cluster.kill("c")
        cluster.run(400)
        cluster.restart("c", "a")
        cluster.run(1_000)
    assert a.member_names == b.member_names == ["a", "b", "c"]
    assert len(a.links) == 2


# --- suspicion ----------------------------------------------------------------------------------------------------


def test_node_refutes_a_repeated_suspicion_only_to_the_member_that_sent_it() -> None:
    cluster, a, b, c = three()
    _send_suspicion(a, b, count=1)
    assert {(to, update.refute_count) for to, update in _refutations(a)} == {(b.incarnation, 2), (c.incarnation, 2)}
    cluster.frames.clear()
    _send_suspicion(a, b, count=1)
    assert [(to, update.refute_count) for to, update in _refutations(a)] == [(b.incarnation, 2)]
    cluster.frames.clear()
    _send_suspicion(a, c, count=2)
    assert {(to, update.refute_count) for to, update in _refutations(a)} == {(b.incarnation, 3), (c.incarnation, 3)}


def test_node_suspected_by_an_unknown_peer_replies_with_its_member_list() -> None:
    cluster, a, b, c = three()
    alone = cluster.start("x")
    cluster.cut("a", "x")
    for known in (a, b, c):
        alone.do(lambda now_ms, known=known: alone.engine.receive(_join_frame(known), now_ms))  # type: ignore[misc]
    assert sorted(alone.member_names) == ["a", "b", "c", "x"]
    cluster.heal()
    cluster.frames.clear()
    suspicion = MemberUpdate(a.engine.status.me, MemberState.SUSPECT, 1, 1)
    frame = Frame(alone.incarnation, a.incarnation, [MemberUpdates([_update_of(alone), suspicion])])
    a.do(lambda now_ms: a.engine.receive(frame, now_ms))
    (answer,) = [
        sent_message
        for frame in cluster.frames
        for sent_message in frame.messages
        if isinstance(sent_message, SyncMembers)
    ]
    assert (answer.updates[0].member, answer.updates[0].refute_count) == (a.engine.status.me, 2)
    cluster.run(100)
    assert "x" in a.member_names


def test_message_to_a_suspected_node_identifies_the_sender() -> None:
    cluster, a, _, c = three()
    c.stopped = True
    cluster.run(LAN.silence_ms + 3 * LAN.ping_ms + LAN.heartbeat_ms)
    sent = [
        [(update.member.name, update.state) for update in message.updates]
        for frame in cluster.frames
        if frame.to == c.incarnation and frame.sender == a.incarnation
        for message in frame.messages
        if isinstance(message, MemberUpdates)
    ]
    assert [("a", MemberState.ALIVE), ("c", MemberState.SUSPECT)] in sent


def _send_suspicion(accused: Peer, by: Peer, *, count: int) -> None:
    update = MemberUpdate(accused.engine.status.me, MemberState.SUSPECT, count, 0)
    frame = Frame(by.incarnation, accused.incarnation, [MemberUpdates([update])])
    accused.do(lambda now_ms: accused.engine.receive(frame, now_ms))


def _refutations(peer: Peer) -> list[tuple[Incarnation | None, MemberUpdate]]:
    return [
        (frame.to, update)
        for frame in peer.cluster.frames
        if frame.sender == peer.incarnation
        for message in frame.messages
        if isinstance(message, MemberUpdates)
        for update in message.updates
        if update.member.incarnation == peer.incarnation
    ]


# --- network partitions -----------------------------------------------------------------------------------------------


def test_node_reachable_through_another_member_stays_alive() -> None:
    cluster, a, b, c = three()
    cluster.cut("a", "c")
    cluster.run(60_000)
    assert a.events_of(PeerDied) == c.events_of(PeerDied) == b.events_of(PeerDied) == []
    assert a.member_names == b.member_names == c.member_names == ["a", "b", "c"]


def test_two_nodes_recover_from_one_way_partition() -> None:
    cluster = Cluster()
    a, b = cluster.start("a"), cluster.start("b", "a")
    cluster.run(2_000)
    cluster.cut("a", "b", both=False)
    cluster.run(30_000)
    cluster.heal()
    cluster.run(60_000)
    assert a.member_names == b.member_names == ["a", "b"]


def test_member_lists_converge_after_partition_heals() -> None:
    cluster = Cluster()
    names = ["a", "b", "c", "d", "e"]
    peers = [cluster.start(name, *names[: min(1, number)]) for number, name in enumerate(names)]
    cluster.run(3_000)
    for one in ("a", "b"):
        for other in ("c", "d", "e"):
            cluster.cut(one, other)
    cluster.run(60_000)
    assert sorted(peers[0].member_names) == ["a", "b"]
    assert sorted(peers[4].member_names) == ["c", "d", "e"]
    cluster.heal()
    cluster.run(LAN.retry_ms * 3 // 2 + 5_000)
    assert {tuple(sorted(peer.member_names)) for peer in peers} == {tuple(names)}


# --- leaving, identity --------------------------------------------------------------------------------------------


def test_node_that_left_is_not_contacted_again() -> None:
    cluster, a, b, c = three()
    ref = c.ask(Leave(0))
    cluster.run(10)
    assert isinstance(c.replies[ref], LeaveResult)
    assert a.member_names == b.member_names == ["a", "b"]
    assert [event.member.name for event in a.events_of(PeerLeft)] == ["c"]
    cluster.kill("c")
    cluster.run(1_000)
    sent = len(cluster.frames)
    cluster.run(100_000)
    assert len(cluster.frames) == sent


@pytest.mark.slow
@pytest.mark.parametrize("majority", variants([False, True], in_ci=[False]))
@pytest.mark.parametrize("later", variants(["leaves", "is killed", "is cut off", "stays"], in_ci=["leaves"]))
def test_node_that_left_raises_no_alarm_while_its_process_continues(later, majority) -> None:
    cluster = form_cluster("a", "b", "c", limits=Limits(majority=majority))
    a, b, c = cluster.peers.values()
    assert isinstance(c.ask_and_wait(Leave(0)), LeaveResult)
    cluster.run(10)
    c.events.clear()
    if later == "leaves":
        b.ask_and_wait(Leave(0))
    if later == "is cut off":
        cluster.cut("b", "c", both=False)
    elif later != "stays":
        cluster.kill("b")
    cluster.run(60_000)
    assert c.events == []
    assert a.events_of(Rejoined) == b.events_of(Rejoined) == []


@pytest.mark.parametrize("reuses", variants(["node id", "address"], in_ci=["node id"]))
@pytest.mark.parametrize("misses_announcement", variants([False, True], in_ci=[True]))
def test_member_that_misses_a_leave_does_not_declare_a_death_when_the_successor_joins(reuses, misses_announcement):
    cluster, a, b, c = three()
    cluster.cut("c", "b")
    c.ask(Leave(0))
    cluster.run(10)
    c.running = False
    assert (a.member_names, b.member_names) == (["a", "b"], ["a", "b", "c"])
    cluster.heal()
    if misses_announcement:
        cluster.cut("a", "b", both=False)
    successor = cluster.start("d", "a", node=c.incarnation.node) if reuses == "node id" else cluster.start("c", "a")
    cluster.run(10)
    cluster.heal()
    cluster.run(3_000)
    assert successor.incarnation in b.links
    assert b.events_of(PeerDied) == []
    assert [event.member.incarnation for event in b.events_of(PeerLeft)] == [c.incarnation]


def test_second_node_with_the_id_of_a_live_node_is_rejected() -> None:
    cluster, a, b, c = three()
    copy = _start_duplicate(cluster, c)
    cluster.run(2_000)
    assert [event.other for event in copy.events_of(IdentityTaken)][:1] == [c.engine.status.me]
    assert a.member_names == b.member_names == c.member_names == ["a", "b", "c"]
    assert a.events_of(PeerDied) == []
    assert c.events_of(IdentityTaken) == []


def test_older_node_cannot_join_with_the_id_of_a_current_member() -> None:
    cluster, a, b, c = three()
    copy = Peer(cluster, "again", [], c.incarnation.boot - 1, node=c.incarnation.node)
    cluster.peers["again"] = copy
    cluster.run(100)
    assert copy.member_names == ["again"]
    copy.do(partial(copy.engine.network.set_seeds, [c.engine.status.me.endpoint]))
    cluster.until(lambda: bool(copy.events_of(IdentityTaken)))
    cluster.run(1_000)
    assert a.member_names == b.member_names == c.member_names == ["a", "b", "c"]
    assert c.events_of(IdentityTaken) == []


def test_restarted_node_can_join_while_its_old_process_is_still_considered_alive() -> None:
    cluster, a, b, c = three()
    c.running = False  # the others have not noticed yet
    again = _start_duplicate(cluster, c)
    cluster.run(3_000)
    assert again.events_of(IdentityTaken) == []
    assert a.member_names == b.member_names == again.member_names == ["a", "b", "again"] or a.member_names == [
        "a",
        "b",
        "c",
    ]
    assert again.incarnation in a.links
    assert c.incarnation not in a.links


def test_delayed_messages_from_a_dead_process_do_not_stop_its_replacement_from_joining() -> None:
    cluster, a, b, c = three()
    c.running = False
    again = _start_duplicate(cluster, c)
    cluster.run(100)
    late = Frame(c.incarnation, a.incarnation, [])
    for peer in (a, b):
        peer.do(partial(peer.engine.receive, replace(late, to=peer.incarnation)))
    cluster.run(3_000)
    assert again.events_of(IdentityTaken) == []
    assert a.member_names == b.member_names == again.member_names == ["a", "b", "again"]


def _start_duplicate(cluster: Cluster, original: Peer) -> Peer:
    """Start a second process with the node id of another, on its own ports."""
    copy = Peer(cluster, "again", ["tcp://a:1"], cluster.now_ms, node=original.incarnation.node)
    cluster.peers["again"] = copy
    return copy


# --- cluster-wide queries ---------------------------------------------------------------------------------------------


def test_queries_collect_data_from_all_members() -> None:
    cluster, a, b, c = three()
    for number, peer in enumerate((a, b, c)):
        peer.define(HELLO)
        peer.ask(Enqueue("hello", [(JobId(100 + number), NO_PARAMS)]))
    cluster.run(10)
    refs = [a.ask(CountJobs()), a.ask(ListJobs(limit=2)), a.ask(FindJob(JobId(102))), a.ask(GetStatus())]
    cluster.run(50)
    counted, listed, found, status = (a.replies[ref] for ref in refs)
    assert isinstance(counted, JobCounts)
    assert counted.queues["local"] == 3
    assert isinstance(listed, JobList)
    assert (len(listed.jobs), listed.total, listed.unreachable) == (2, 3, [])
    assert isinstance(found, JobList)
    assert [info.primary for info in found.jobs] == [c.incarnation]
    assert isinstance(status, ClusterStatus)
    assert sum(member.busy for member in status.members) == 3


def test_query_result_names_members_that_did_not_reply() -> None:
    cluster, a, _, c = three()
    c.stopped = True
    ref = a.ask(CountJobs())
    cluster.run(LAN.answer_ms - 100)
    assert ref not in a.replies
    cluster.run(200)
    counted = a.replies[ref]
    assert isinstance(counted, JobCounts)
    assert counted.unreachable == ["c"]


def test_query_finishes_early_when_awaited_member_dies() -> None:
    cluster, a, _, c = three()
    c.stopped = True
    ref = a.ask(CountJobs())
    cluster.kill("c")
    cluster.run(500)
    counted = a.replies[ref]
    assert isinstance(counted, JobCounts)
    assert counted.unreachable == ["c"]


def test_idle_cluster_sends_only_heartbeats() -> None:
    cluster, _, _, _ = three()
    sent = len(cluster.frames)
    cluster.run(60_000)
    assert len(cluster.frames) == sent


def test_ping_from_non_member_is_ignored() -> None:
    cluster, a, _, _ = three()
    non_member = Incarnation(NodeId(b"s" * 16), 1, 0)
    sent = len(cluster.frames)
    a.do(lambda now_ms: a.engine.receive(Frame(non_member, None, [Ping(1)]), now_ms))
    assert len(cluster.frames) == sent


def test_timeout_for_joining_an_existing_cluster_is_configurable() -> None:
    cluster = Cluster(Limits(solo_after_ms=1_000))
    alone = cluster.start("a", "absent")
    cluster.run(900)
    assert not alone.engine.status.has_joined
    cluster.run(200)
    assert alone.engine.status.has_joined


def test_blocked_event_loop_does_not_make_a_joining_node_start_a_separate_cluster() -> None:
    cluster = Cluster(Limits(solo_after_ms=1_000))
    cluster.start("a")
    cluster.run(1_500)
    late = cluster.start("b", "a")
    cluster.run(1)
    late.blocked_since_ms = cluster.now_ms  # the reply from a arrives but is not read
    cluster.run(3_000)
    late.blocked_since_ms = None
    late.do(late.engine.tick)  # before it reads the reply
    assert not late.engine.status.has_joined
    cluster.run(500)
    assert late.member_names == ["a", "b"]


def test_node_does_not_suspect_a_member_it_has_recently_seen() -> None:
    """Otherwise each member list exchange would spread it again, and a large cluster would never converge."""
    cluster, a, b, c = three()
    update = MemberUpdate(b.engine.status.me, MemberState.SUSPECT, 1, 0)
    frame = Frame(a.incarnation, c.incarnation, [MemberUpdates([update])])
    c.do(lambda now_ms: c.engine.receive(frame, now_ms))
    assert not c.events_of(PeerSuspected)
    cluster.run(10)
    assert c.engine.status.members(c.clock_ms)[1].state is MemberState.ALIVE
    # B was notified, and refuted it.
    assert {to for to, refutation in _refutations(b) if refutation.refute_count == 2} >= {
        a.incarnation,
        c.incarnation,
    }


def test_node_that_shuts_down_while_joining_is_not_declared_dead() -> None:
    cluster, *peers = three()
    brief = cluster.start("brief", "a")
    brief.ask(Leave(0))
    cluster.run(40_000)
    assert [peer.events_of(PeerDied) for peer in peers] == [[], [], []]
    assert [candidate.member.name for candidate in peers[0].events_of(PeerLeft)] == ["brief"]


@pytest.mark.parametrize("state", variants([MemberState.LEFT, MemberState.DEAD], in_ci=[MemberState.LEFT]))
def test_late_member_list_does_not_revive_an_earlier_incarnation(state: MemberState) -> None:
    cluster = Cluster()
    a, b = cluster.start("a"), cluster.start("b", "a")
    cluster.run(3_000)
    known = next(it.member for it in a.engine.status.members(cluster.now_ms) if it.member.name == "b")
    earlier = replace(known, name="c", endpoint="tcp://c:1", incarnation=Incarnation(NodeId(b"c" * 16), 5, 1))
    later = replace(earlier, incarnation=Incarnation(earlier.incarnation.node, 5, 2))
    departure = MemberUpdates([MemberUpdate(later, state, 0, 3)])
    a.do(partial(a.engine.receive, Frame(b.incarnation, None, [departure])))
    late = SyncMembers([MemberUpdate(earlier, MemberState.ALIVE, 0, 3)], wants_reply=True)
    a.do(partial(a.engine.receive, Frame(earlier.incarnation, None, [late])))
    assert a.member_names == ["a", "b"]
