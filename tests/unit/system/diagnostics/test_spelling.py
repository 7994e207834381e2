"""Tests of the suggestions for misspelled names."""

from __future__ import annotations

import sys

import pytest

from zhero._system.diagnostics.spelling import closest_match


def test_closest_match_requires_minimum_similarity() -> None:
    assert closest_match("retrys", ["timeout", "retries"]) == "retries"
    assert closest_match("retrys", ["timeout", "retries"], 0.9) is None
    assert closest_match("colour", ["timeout", "retries"]) is None


def test_no_name_is_suggested_when_difflib_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "difflib", None)
    assert closest_match("retrys", ["retries"]) is None
