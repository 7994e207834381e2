"""Tests of the JSON schema of the settings."""

from __future__ import annotations

from zhero._runtime.settings.schema import schema


def test_schema_has_the_bounds_and_the_description_of_a_setting() -> None:
    backups = schema()["properties"]["backups"]
    assert (backups["type"], backups["minimum"], backups["maximum"]) == ("integer", 0, 2)
    assert "replica of a job" in backups["description"]
