"""Tests of the settings `history` and `history_bytes`."""

from __future__ import annotations

from datetime import timedelta

import pytest

from zhero._runtime.settings.resolve import resolve
from zhero._system.errors import ConfigError


@pytest.mark.parametrize(("value", "seconds"), [(None, 604_800), (True, 604_800), (False, 0), (timedelta(1), 86_400)])
def test_history_is_a_flag_or_a_duration(value: object, seconds: float) -> None:
    assert resolve(history=value, data_dir="auto").history == seconds


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"history": "a week"}, "true, false, or a number of seconds"),
        ({"history_bytes": 256}, "a size such as"),
        ({"history": True, "data_dir": "none"}, "disables the journal"),
        ({"history_bytes": "1GiB", "durability": "memory"}, "disables the journal"),
    ],
)
def test_history_setting_that_cannot_work_is_refused(arguments: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        resolve(**arguments)
