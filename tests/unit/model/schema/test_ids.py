"""Tests of job ids and timestamp arithmetic."""

from __future__ import annotations

import pytest

from zhero._model.schema.ids import (
    NO_JOB,
    IdSource,
    JobId,
    NodeId,
    child_job_id,
    format_job_id,
    keyed_id,
    occurrence_id,
    parse_job_id,
)
from zhero._model.schema.timestamps import deadline_after, earliest, time_until

NODES = [NodeId(bytes([number]) * 16) for number in range(3)]


def test_id_source_makes_increasing_unique_ids() -> None:
    one, other = IdSource(1), IdSource(2)
    ids = [one.take() for _ in range(100)]
    assert ids == sorted(set(ids))
    assert not {other.take() for _ in range(100)} & set(ids)
    assert NO_JOB not in ids
    assert all(job < 1 << 128 for job in ids)


def test_id_generator_uses_only_the_low_64_bits_of_its_seed() -> None:
    assert IdSource((1 << 64) + 5).take() == IdSource(5).take()


@pytest.mark.parametrize("job", [JobId(1), JobId((1 << 128) - 1), occurrence_id("tick", 3)])
def test_job_id_round_trips_through_text(job: JobId) -> None:
    assert parse_job_id(format_job_id(job)) == job
    assert len(format_job_id(job)) == 32


@pytest.mark.parametrize("text", ["", "1", "g" * 32, "A" * 32, "0" * 33, " " * 32, "-" + "0" * 31, "0x" + "0" * 30])
def test_invalid_job_id_text_parses_to_none(text: str) -> None:
    assert parse_job_id(text) is None


def test_derived_ids_are_deterministic() -> None:
    assert occurrence_id("tick", 7) == occurrence_id("tick", 7) == JobId(0xDE90DA4CBD3CDB82A1E0A52917044FC3)
    assert keyed_id("mail", "invoice-17") == keyed_id("mail", "invoice-17")
    assert child_job_id(JobId(5), NODES[0]) == child_job_id(JobId(5), NODES[0])


def test_derived_ids_differ_for_different_inputs() -> None:
    ids = [
        *(occurrence_id(task, number) for task in ("tick", "tock", "tick1") for number in range(20)),
        *(keyed_id(task, key) for task in ("mail", "mai", "tick") for key in ("l1", "1", "invoice", "")),
        *(child_job_id(JobId(job), node) for job in range(1, 5) for node in NODES),
    ]
    assert len(set(ids)) == len(ids)


def test_custom_id_depends_on_the_boundary_between_task_name_and_key() -> None:
    assert keyed_id("ab", "c") != keyed_id("a", "bc")


def test_deadline_adds_one_millisecond_for_clock_rounding() -> None:
    assert deadline_after(1000, 50) == 1051
    assert time_until(1000, deadline_after(1000, 50)) == 50
    assert time_until(2000, 1000) == 0


def test_earliest_deadline_ignores_none_values() -> None:
    assert earliest(None, 7, 3, None) == 3
    assert earliest(None, None) is None
    assert earliest() is None
