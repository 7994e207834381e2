"""Attempts without a record are listed as unknown."""

import pytest

from zhero._runtime.history.queries import attempt_views


@pytest.mark.parametrize(
    ("last", "is_open", "numbers"), [(0, False, []), (1, True, []), (3, True, [1, 2]), (900, False, [900])]
)
def test_gaps_are_listed_without_the_current_attempt(last, is_open, numbers):
    attempts = attempt_views([], last, set(), is_open=is_open)
    assert [(attempt.number, attempt.status) for attempt in attempts] == [(number, "unknown") for number in numbers]
    assert all(attempt.reason for attempt in attempts)
