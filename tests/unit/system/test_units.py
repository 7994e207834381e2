"""Tests of the parsers for durations and sizes, in Python and on the command line."""

from __future__ import annotations

from datetime import timedelta

import pytest

from zhero._cli.parser import build_parser
from zhero._system.units import parse_duration, parse_size


@pytest.mark.parametrize(
    "value",
    [90, 90.0, timedelta(seconds=90), "90s", "1.5m", "90000ms", "1.5 minutes", "1m30s", "1 min 30 s", "90S", " 90s\r"],
)
def test_duration_is_converted_to_seconds(value: object) -> None:
    assert parse_duration(value) == 90


@pytest.mark.parametrize(
    "value", [None, True, "", "90", "m", "-1s", "1M", "1y", "1h30", "1,5h", "1h-30m", "1:30", " ", b"1s"]
)
def test_other_value_is_not_a_duration(value: object) -> None:
    assert parse_duration(value) is None


@pytest.mark.release
@pytest.mark.parametrize(
    ("command", "attribute", "number"),
    [
        ("enqueue mail --in", "run_in", 120),
        ("top --every", "every", 120),
        ("pause mail --for", "for_s", 120),
        ("plan daily mail --every", "every_s", 120),
    ],
)
def test_option_accepts_a_number_or_a_unit(command: str, attribute: str, number: int) -> None:
    for text in (str(number), "2m", "1m60s"):
        assert getattr(build_parser("1").parse_command([*command.split(), text]), attribute) == number


def test_week_has_seven_days() -> None:
    assert parse_duration("2w") == parse_duration("14d")


@pytest.mark.parametrize(
    ("value", "size"),
    [
        *((text, 512 << 20) for text in ("512MiB", "512Mi", "512 mib", "0.5GiB", "536870912B", "512MiB\r")),
        ("2kB", 2_000),
        *((text, None) for text in ("512M", "512iB", "1,5GB", "MiB", "-1MB")),
    ],
)
def test_size_is_converted_to_bytes_unless_it_is_ambiguous(value: str, size: int | None) -> None:
    assert parse_size(value) == size
