"""The link delivers reliable messages once, in order and without needless delay."""

from __future__ import annotations

from itertools import pairwise

import pytest

from tests.support.engine_cluster import Cluster
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.membership.link import ACK_DELAY_MS, COLLECT_DIVISOR, FAST_RESEND_DIVISOR, RESEND_MAX_FACTOR, Link
from zhero._model.schema.effects import Send
from zhero._model.schema.gossip import Ping, Pong
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import LINK_FRAME_BYTES, PROFILES
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import Frame, Message, ReportsAcked
from zhero._model.schema.requests import CountJobs, JobCounts

LAN = PROFILES["lan"]
FAST_RESEND_MS = LAN.resend_ms // FAST_RESEND_DIVISOR
HERE, THERE = Incarnation(NodeId(b"h" * 16), 1, 0), Incarnation(NodeId(b"t" * 16), 2, 0)


class LinkEnd:
    """One end of a link, with the messages that it has received."""

    def __init__(self, local: Incarnation, other: Incarnation) -> None:
        self.buffer = EffectBuffer()
        self.link = Link(local, LAN, self.buffer)
        self.link.open(other)
        self.other = other
        self.received: list[Message] = []

    def send_ping(self, number: int, now_ms: int) -> list[Frame]:
        self.buffer.send_reliable(self.other, Ping(number))
        return self.flush(now_ms)

    def flush(self, now_ms: int) -> list[Frame]:
        self.link.flush(now_ms)
        self.link.check()
        return [effect.frame for effect in self.buffer.drain() if isinstance(effect, Send)]

    def receive(self, frames: list[Frame], now_ms: int) -> list[Frame]:
        for frame in frames:
            self.received += self.link.receive(frame, now_ms)
        return self.flush(now_ms)


def pair() -> tuple[LinkEnd, LinkEnd]:
    return LinkEnd(HERE, THERE), LinkEnd(THERE, HERE)


def ack_frames(ack: int) -> list[Frame]:
    return [Frame(THERE, HERE, [], [], 0, ack)]


def test_lost_message_is_resent_with_exponential_backoff() -> None:
    local, _ = pair()
    local.send_ping(1, 0)
    sent_at_ms = [0]
    while len(sent_at_ms) < 7:
        deadline_ms = local.link.deadline_ms()
        assert deadline_ms is not None
        assert local.flush(deadline_ms - 1) == []
        assert [frame.reliable for frame in local.flush(deadline_ms)] == [[Ping(1)]]
        sent_at_ms.append(deadline_ms)
    intervals_ms = [after - before for before, after in pairwise(sent_at_ms)]
    assert intervals_ms == [LAN.resend_ms * times for times in (1, 2, 4, 8, 8, 8)]


def test_lost_message_is_resent_without_backoff_when_the_peer_responds_again() -> None:
    local, remote = pair()
    local.send_ping(1, 0)
    now_ms = 0
    for _ in range(6):  # lose every resend, so that the backoff grows
        now_ms = local.link.deadline_ms() or 0
        local.flush(now_ms)
    now_ms += LAN.resend_ms * RESEND_MAX_FACTOR // 2
    gap = remote.receive(local.send_ping(2, now_ms), now_ms)
    assert remote.received == []
    assert [(frame.reliable, frame.ack) for frame in gap] == [([], 0)]
    remote.receive(local.receive(gap, now_ms), now_ms)
    assert remote.received == [Ping(1), Ping(2)]


def test_resends_caused_by_duplicate_acks_are_rate_limited() -> None:
    local, _ = pair()
    local.send_ping(1, 0)
    assert local.receive(ack_frames(0), FAST_RESEND_MS - 1) == []
    assert [frame.reliable for frame in local.receive(ack_frames(0), FAST_RESEND_MS)] == [[Ping(1)]]
    assert local.receive(ack_frames(0), 2 * FAST_RESEND_MS - 1) == []
    assert [frame.reliable for frame in local.receive(ack_frames(0), 2 * FAST_RESEND_MS)] == [[Ping(1)]]


def test_resend_delay_includes_the_measured_round_trip_time() -> None:
    local, _ = pair()
    local.send_ping(1, 0)
    local.send_ping(2, FAST_RESEND_MS)
    assert local.receive(ack_frames(1), FAST_RESEND_MS) == []
    assert local.receive(ack_frames(1), 3 * FAST_RESEND_MS - 1) == []
    assert [frame.reliable for frame in local.receive(ack_frames(1), 3 * FAST_RESEND_MS)] == [[Ping(2)]]


def test_network_outage_does_not_increase_the_delay_of_later_resends() -> None:
    local, _ = pair()
    local.send_ping(1, 0)
    local.send_ping(2, 10)  # lost
    local.send_ping(3, 20)
    assert local.receive(ack_frames(1), 9_000) == []  # the link measures the outage as a round trip
    assert local.receive(ack_frames(1), 9_000) == []  # the ack for the third message shows the gap
    deadline_ms = local.link.deadline_ms()
    assert deadline_ms is not None
    assert deadline_ms <= 9_000 + LAN.resend_ms
    assert [frame.reliable for frame in local.flush(deadline_ms)] == [[Ping(2), Ping(3)]]


def test_slow_round_trips_cause_no_resends() -> None:
    """Otherwise two overloaded nodes would add to each other's load."""
    local, _ = pair()
    now_ms = 0
    for number in range(1, 4):
        local.send_ping(number, now_ms)
        now_ms += 3 * LAN.resend_ms // 2 if number > 1 else LAN.resend_ms - 1
        assert (local.link.deadline_ms() or now_ms + 1) > now_ms
        assert local.receive(ack_frames(number), now_ms) == []


def test_duplicate_ack_in_a_data_frame_does_not_cause_an_early_resend() -> None:
    local, remote = pair()
    local.send_ping(1, 0)
    assert not any(frame.reliable for frame in local.receive(remote.send_ping(1, 0), LAN.resend_ms - 1))
    local.link.receive(Frame(THERE, HERE, [], [Ping(2)], 2, 0), LAN.resend_ms)
    assert [frame.reliable for frame in local.flush(LAN.resend_ms)] == [[Ping(1)]]


def test_unreliable_messages_are_sent_in_the_last_frame() -> None:
    """A leave message must be the last message that a peer receives."""
    local = pair()[0]
    for number in range(3):
        local.buffer.send_reliable(local.other, Ping(number), LINK_FRAME_BYTES)
    local.buffer.send(local.other, Pong(7))
    frames = local.flush(0)
    assert [(len(sent_frame.reliable), sent_frame.messages) for sent_frame in frames] == [
        (1, []),
        (1, []),
        (1, [Pong(7)]),
    ]


def test_frame_without_a_receiver_id_does_not_trigger_a_resend() -> None:
    local, _ = pair()
    local.send_ping(1, 0)
    assert local.receive([Frame(THERE, None, [Ping(9)])], LAN.resend_ms - 1) == []


def test_repeated_ack_is_ignored_when_nothing_is_in_flight() -> None:
    local, _ = pair()
    assert local.receive(ack_frames(0), 10_000) == []
    local.send_ping(1, 10_000)
    local.receive(ack_frames(1), 10_010)
    assert local.receive(ack_frames(1), 20_000) == []
    assert local.link.deadline_ms() is None


def test_query_reaches_all_members_as_soon_as_a_network_partition_ends() -> None:
    cluster = Cluster()
    a, _, _ = cluster.start("a"), cluster.start("b", "a"), cluster.start("c", "a")
    cluster.run(3_000)
    for cut_ms in (10_000, 13_000, 17_000):
        cluster.cut("a", "c")
        a.ask(CountJobs())
        cluster.run(cut_ms)
        cluster.heal()
        ref = a.ask(CountJobs())
        cluster.run(LAN.answer_ms + 10)
        counted = a.replies[ref]
        assert isinstance(counted, JobCounts)
        assert counted.unreachable == []


REPORTS_ACKED = ReportsAcked(ShardId("own", HERE, 1), [JobId(7)])


def test_ack_for_job_reports_is_sent_with_the_next_frame() -> None:
    local, remote = pair()
    local.buffer.send_reliable(THERE, REPORTS_ACKED)
    assert local.flush(0) == []
    (frame,) = local.send_ping(1, 5)
    remote.receive([frame], 5)
    assert remote.received == [REPORTS_ACKED, Ping(1)]


def test_ack_for_job_reports_is_sent_alone_after_the_ack_delay() -> None:
    local, _ = pair()
    for now_ms in (0, 10):
        local.buffer.send_reliable(THERE, REPORTS_ACKED)
        assert local.flush(now_ms) == []
    assert local.link.deadline_ms() == ACK_DELAY_MS
    assert [frame.reliable for frame in local.flush(ACK_DELAY_MS)] == [[REPORTS_ACKED, REPORTS_ACKED]]


def test_pending_ack_for_job_reports_shares_a_frame_with_an_unreliable_message() -> None:
    local, _ = pair()
    local.buffer.send_reliable(THERE, REPORTS_ACKED)
    local.buffer.send(THERE, Pong(1))
    assert [(frame.messages, frame.reliable) for frame in local.flush(0)] == [([Pong(1)], [REPORTS_ACKED])]


# --- late peers -------------------------------------------------------------------------------------------------------

COLLECT_MS = LAN.resend_ms // COLLECT_DIVISOR


def with_late_peer() -> tuple[LinkEnd, LinkEnd, list[Frame]]:
    """Return two ends at the time `COLLECT_MS`, and the two frames that the second has not read."""
    local, remote = pair()
    return local, remote, local.send_ping(1, 0) + local.send_ping(2, COLLECT_MS - 1)


@pytest.mark.parametrize("gap_ms", [4, 20])
def test_frames_to_a_late_peer_do_not_grow_with_the_message_rate(gap_ms: int) -> None:
    local, remote, frames = with_late_peer()
    number = 2
    for now_ms in range(COLLECT_MS, 9 * COLLECT_MS):
        number += now_ms % gap_ms == 0
        frames += local.flush(now_ms) if now_ms % gap_ms else local.send_ping(number, now_ms)
    assert len(frames) == 2 + 8
    remote.receive(frames, 9 * COLLECT_MS)
    assert remote.received == [Ping(sent) for sent in range(1, number + 1)]


def test_collected_messages_are_sent_when_the_peer_acknowledges() -> None:
    local, _, _ = with_late_peer()
    assert local.send_ping(3, COLLECT_MS) + local.send_ping(4, COLLECT_MS) == []
    assert local.link.deadline_ms() == 2 * COLLECT_MS - 1
    assert [frame.reliable for frame in local.receive(ack_frames(1), COLLECT_MS + 1)] == [[Ping(3), Ping(4)]]
    assert len(local.send_ping(5, COLLECT_MS + 1)) == 1


def test_unreliable_message_to_a_late_peer_is_not_delayed() -> None:
    local, _, _ = with_late_peer()
    assert local.send_ping(3, COLLECT_MS) == []
    local.buffer.send(THERE, Ping(9))
    assert [(frame.messages, frame.reliable) for frame in local.flush(COLLECT_MS)] == [([Ping(9)], [Ping(3)])]


def test_ack_to_a_late_peer_is_not_delayed() -> None:
    local, remote, _ = with_late_peer()
    assert local.send_ping(3, COLLECT_MS) == []
    local.receive(remote.send_ping(1, COLLECT_MS), COLLECT_MS)
    assert local.link.deadline_ms() == COLLECT_MS + ACK_DELAY_MS


def test_full_frame_for_a_late_peer_is_sent_at_once() -> None:
    local, _, _ = with_late_peer()
    local.buffer.send_reliable(THERE, Ping(3), LINK_FRAME_BYTES)
    assert [frame.reliable for frame in local.flush(COLLECT_MS)] == [[Ping(3)]]


def test_distant_peer_that_keeps_acknowledging_gets_each_message_at_once() -> None:
    local, _ = pair()
    for number in range(1, 100):  # The round trip takes 90 ms.
        local.receive(ack_frames(number - 9) if number > 9 else [], 10 * number)
        assert len(local.send_ping(number, 10 * number)) == 1
