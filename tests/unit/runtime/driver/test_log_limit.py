"""The rate limit on log lines that peers can cause."""

from __future__ import annotations

import logging

import pytest

from zhero._model.schema.events import JobStarted, PeerJoined, PeerMisbehaved
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._runtime.driver.log_limit import LINES_MAX_COUNT, WINDOW_S, EventLogger


class Clock:
    def __init__(self) -> None:
        self.now_s = 1.0

    def __call__(self) -> float:
        return self.now_s


def joined(number: int) -> PeerJoined:
    incarnation = Incarnation(NodeId(number.to_bytes(16)), 1, 0)
    return PeerJoined(MemberInfo(incarnation, f"invented {number}", "tcp://127.0.0.1:1", 1, "0"), number)


@pytest.fixture
def lines(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, "zhero")
    return caplog


def test_number_of_log_lines_about_joining_members_is_limited(lines: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    event_logger = EventLogger(logging.getLogger("zhero"), clock)
    for number in range(10 * LINES_MAX_COUNT):
        event_logger.log(joined(number))
    assert len(lines.messages) == LINES_MAX_COUNT + 1
    assert "suppressing the rest" in lines.messages[-1]
    clock.now_s += WINDOW_S
    event_logger.log(joined(0))
    assert lines.messages[-2] == f"! cluster log lines were suppressed count={9 * LINES_MAX_COUNT}"
    assert "member joined node=invented 0" in lines.messages[-1]


def test_closing_the_logger_logs_the_number_of_suppressed_lines(lines: pytest.LogCaptureFixture) -> None:
    event_logger = EventLogger(logging.getLogger("zhero"), Clock())
    for number in range(LINES_MAX_COUNT + 5):
        event_logger.log(joined(number))
    event_logger.close()
    event_logger.close()
    assert [text for text in lines.messages if "suppressed" in text] == ["! cluster log lines were suppressed count=5"]


def test_misbehaving_peer_is_logged_once_a_minute(lines: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    event_logger = EventLogger(logging.getLogger("zhero"), clock)
    for number in range(2):
        for _ in range(100):
            event_logger.log(PeerMisbehaved(Incarnation(NodeId(bytes(16)), 1, 0), "sent a Put"))
        assert len(lines.messages) == number + 1
        clock.now_s += WINDOW_S


def test_rejection_warnings_cannot_flood_the_log(lines: pytest.LogCaptureFixture) -> None:
    event_logger = EventLogger(logging.getLogger("zhero"), Clock())
    for number in range(2 * LINES_MAX_COUNT):
        event_logger.warn(f"! rejected by peer endpoint=tcp://127.0.0.1:{number}")
    assert len(lines.messages) == LINES_MAX_COUNT + 1


def test_log_lines_about_jobs_are_never_suppressed(lines: pytest.LogCaptureFixture) -> None:
    event_logger = EventLogger(logging.getLogger("zhero"), Clock())
    for number in range(2 * LINES_MAX_COUNT):
        event_logger.log(joined(number))
    before = len(lines.messages)
    for number in range(LINES_MAX_COUNT + 1):
        event_logger.log(JobStarted(JobId(number), "double", announce=True, attempt=1))
    assert len(lines.messages) == before + LINES_MAX_COUNT + 1
