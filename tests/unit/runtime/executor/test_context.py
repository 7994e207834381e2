"""The values that `Context.progress` accepts."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pytest

from zhero._model.schema.values import Progress
from zhero._runtime.executor.context import parse_progress


@pytest.mark.parametrize(
    ("done", "total", "expected"),
    [
        (40, 200, Progress(40, 200)),
        (3, None, Progress(3)),
        (3, -1, Progress(3)),
        (3.7, float("inf"), Progress(3)),
        (0.5, 1, Progress(50, 100)),
        (2.0, Decimal(4), Progress(2, 4)),
        (2**70, 2**72, Progress(25, 100)),
    ],
)
def test_progress_accepts_fractions_and_an_unknown_total(done: Any, total: Any, expected: Progress) -> None:
    assert parse_progress("t", done, total, "") == expected


def test_invalid_progress_is_ignored_and_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    invalid: list[Any] = [-1, None, "many", float("nan"), float("inf"), 10**400]
    assert [parse_progress("careless", done, 10, "") for done in invalid] == [None] * len(invalid)
    assert caplog.text.count("invalid progress ignored task=careless") == 1
