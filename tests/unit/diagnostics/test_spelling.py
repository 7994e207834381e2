"""Tests of the suggestions for misspelled names."""

from __future__ import annotations

import sys

import pytest

from zhero.spelling import nearest


def test_closest_match_requires_minimum_similarity() -> None:
    assert nearest("retrys", ["timeout", "retries"]) == "retries"
    assert nearest("retrys", ["timeout", "retries"], 0.9) is None
    assert nearest("colour", ["timeout", "retries"]) is None


def test_no_suggestion_when_difflib_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "difflib", None)
    assert nearest("retrys", ["retries"]) is None
