"""Which known word somebody may have meant."""

from __future__ import annotations

import sys

import pytest

from zhero.spelling import nearest


def test_the_nearest_word_is_found_if_it_is_near_enough() -> None:
    assert nearest("retrys", ["timeout", "retries"]) == "retries"
    assert nearest("retrys", ["timeout", "retries"], 0.9) is None
    assert nearest("colour", ["timeout", "retries"]) is None


def test_there_is_no_hint_where_nothing_can_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "difflib", None)
    assert nearest("retrys", ["retries"]) is None
