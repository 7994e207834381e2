"""Tests of the JSON schema of the settings."""

from __future__ import annotations

import inspect

import pytest

from zhero.settings import schema
from zhero.settings.resolve import Settings


def test_descriptions_do_not_depend_on_the_indentation_of_docstrings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.13 removes the indentation when it compiles a docstring."""
    descriptions = schema._descriptions()
    assert descriptions["name"]
    monkeypatch.setattr(Settings, "__doc__", inspect.cleandoc(Settings.__doc__))
    assert schema._descriptions() == descriptions
