"""The node's clock is monotonic, rounds down, and never makes a timer early."""

from __future__ import annotations

import itertools
import time

import pytest

from zhero._runtime.clock import Clock

HOUR_NS = 3600 * 10**9
START_NS = 1_800_000_000_123_456_789


class FakeClocks:
    """A wall clock and a steady clock that the test sets."""

    def __init__(self) -> None:
        self.wall = START_NS
        self.steady = 77 * HOUR_NS

    def clock(self) -> Clock:
        return Clock(lambda: self.wall, lambda: self.steady)


@pytest.fixture
def clocks() -> FakeClocks:
    return FakeClocks()


def test_clock_starts_at_wall_time_rounded_down(clocks: FakeClocks) -> None:
    assert clocks.clock().now_ms() == 1_800_000_000_123


def test_clock_advances_in_whole_milliseconds(clocks: FakeClocks) -> None:
    clock = clocks.clock()
    clocks.steady += 543_210
    assert clock.now_ms() == 1_800_000_000_123
    clocks.steady += 1
    assert clock.now_ms() == 1_800_000_000_124


@pytest.mark.parametrize("jump_ns", [-24 * HOUR_NS, 24 * HOUR_NS])
def test_deadlines_do_not_move_when_the_wall_clock_jumps(clocks: FakeClocks, jump_ns: int) -> None:
    clock = clocks.clock()
    due_at_ms = clock.now_ms() + 60_000
    delay_s = clock.seconds_until(due_at_ms)
    clocks.wall += jump_ns
    assert clock.now_ms() == due_at_ms - 60_000
    assert clock.seconds_until(due_at_ms) == delay_s


def test_reported_wall_time_follows_the_system_clock(clocks: FakeClocks) -> None:
    clock = clocks.clock()
    clocks.wall += HOUR_NS
    assert clock.wall_ms() == pytest.approx((START_NS + HOUR_NS) / 1e6, abs=0.001)


def test_clock_never_decreases_even_if_its_source_does(clocks: FakeClocks) -> None:
    clock = clocks.clock()
    clocks.steady += 10 * HOUR_NS
    seen = clock.now_ms()
    clocks.steady -= HOUR_NS
    assert clock.now_ms() == seen
    clocks.steady += HOUR_NS + 1_000_000
    assert clock.now_ms() == seen + 1


@pytest.mark.parametrize("duration_ms", [1, 7, 1_000, 86_400_000, 10 * 365 * 86_400_000])
@pytest.mark.parametrize("fraction_ns", [0, 1, 456_789, 999_999])
def test_sleeping_for_the_computed_duration_never_wakes_before_the_deadline(
    clocks: FakeClocks, duration_ms: int, fraction_ns: int
) -> None:
    clocks.wall = START_NS // 1_000_000 * 1_000_000 + fraction_ns
    clock = clocks.clock()
    at_ms = clock.now_ms() + duration_ms
    left_ns = duration_ms * 1_000_000 - fraction_ns
    seconds = clock.seconds_until(at_ms)
    assert left_ns < seconds * 1e9 < left_ns + 2_000
    clocks.steady += int(seconds * 1e9)
    assert clock.now_ms() >= at_ms


def test_time_remaining_until_a_past_deadline_is_zero(clocks: FakeClocks) -> None:
    clock = clocks.clock()
    assert clock.seconds_until(clock.now_ms()) == 0.0
    assert clock.seconds_until(0) == 0.0


def test_real_clock_starts_at_wall_time() -> None:
    before_ms = time.time_ns() // 1_000_000
    now_ms = Clock().now_ms()
    assert before_ms - 1 <= now_ms <= time.time_ns() // 1_000_000 + 1


def test_wall_clock_offset_is_zero_until_the_system_time_is_changed(clocks: FakeClocks) -> None:
    clock = clocks.clock()
    clocks.steady += HOUR_NS
    clocks.wall += HOUR_NS
    assert clock.wall_offset_ms() == 0
    clock.skip(5_000)
    assert clock.wall_offset_ms() == 0
    clocks.wall -= HOUR_NS
    assert clock.wall_offset_ms() == -HOUR_NS // 1_000_000


def test_wall_clock_offset_is_unknown_if_reading_the_clocks_was_slow(clocks: FakeClocks) -> None:
    clock = Clock(lambda: clocks.wall, itertools.count(0, 2_000_000).__next__)
    assert clock.wall_offset_ms() is None


def test_clock_can_start_at_a_given_time(clocks: FakeClocks) -> None:
    clock = Clock(lambda: clocks.wall, lambda: clocks.steady, start_at_ms=1_000)
    assert (clock.now_ms(), clock.wall_offset_ms()) == (1_000, 0)
