"""Tests of the parser for durations, in Python and on the command line."""

from __future__ import annotations

from datetime import timedelta

import pytest

from zhero.cli.parser import build_parser
from zhero.settings.units import parse_duration


@pytest.mark.parametrize("value", [90, 90.0, timedelta(seconds=90), "90s", "1.5m", "90000ms", "1.5 minutes"])
def test_duration_is_converted_to_seconds(value: object) -> None:
    assert parse_duration(value) == 90


@pytest.mark.parametrize("value", [None, True, "", "90", "m", "-1s", "1M", "1y", "1h30m", b"1s"])
def test_other_value_is_not_a_duration(value: object) -> None:
    assert parse_duration(value) is None


@pytest.mark.parametrize(
    ("command", "attribute", "number"),
    [
        ("enqueue mail --in", "run_in", 120),
        ("top --every", "every", 120),
        ("pause mail --for", "for_s", 120),
        ("plan daily mail --every", "every_s", 120),
        ("generate mail --frequency", "frequency", 120_000),
    ],
)
def test_option_accepts_a_number_or_a_unit(command: str, attribute: str, number: int) -> None:
    for text in (str(number), "2m"):
        assert getattr(build_parser("1").parse_command([*command.split(), text]), attribute) == number
