"""Tests of the comparison of public names and signatures: it finds each kind of break, and accepts extensions."""

from __future__ import annotations

import runpy
from pathlib import Path
from types import ModuleType

import pytest

from tests.support.public_api import Api, describe, find_breaks

SOURCE = """
from typing import overload

__all__ = ["Error", "Thing", "run"]

def run(first, second=1, *, third=2): ...

class Error(ValueError): ...

class Base:
    async def inherited(self, *items, **options): ...

class Thing(Base):
    field: int

    def __init__(self, hub, fields):
        self.label = ""

    def __enter__(self): ...

    @property
    def size(self): ...

    @classmethod
    def of(cls, value, /): ...

    def _private(self): ...
"""
OVERLOADS = """@overload
    def __init__(self, hub, fields): ...
    @overload
    def __init__(self, hub, find, fields): ...
    def __init__(self, hub, find=None, fields=None):"""


def api_of(source: str, file: Path) -> Api:
    file.write_text(source)
    module = ModuleType(file.parent.name)
    vars(module).update(runpy.run_path(str(file), run_name=module.__name__))
    return describe(module)


def breaks_after(old: str, new: str, folder: Path) -> list[str]:
    assert SOURCE.count(old) == 1
    # `overload` records functions by the name of their module, so each test uses another name.
    found = find_breaks(api_of(SOURCE, folder / "old.py"), api_of(SOURCE.replace(old, new), folder / "new.py"))
    return [f"{name.partition('.')[2]} {problem}" for name, problem in found.items()]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        (', "run"]', "]", "run was removed"),
        ("def run", "async def run", "run has changed from function to async function"),
        ("second=1, ", "", "run no longer takes `second` by name"),
        ("third=2", "other=2", "run no longer takes `third` by name"),
        ("first, second=1", "second=1, first=0", "run takes `second` at the position of `first`"),
        ("second=1, *", "*, second=1", "run no longer takes `second` by position"),
        ("first, second", "first, /, second", "run no longer takes `first` by name"),
        ("second=1", "second", "run now requires `second`"),
        ("third=2", "third=2, fourth", "run now requires `fourth`"),
        ("ValueError", "Exception", "Error is no longer a ValueError"),
        ("*items, ", "", "Thing.inherited no longer takes any number of `items`"),
        (", **options", "", "Thing.inherited no longer takes any number of `options`"),
        ("Thing(Base)", "Thing", "Thing.inherited was removed"),
        ("hub, fields", "hub, find=None, fields=None", "Thing() takes `find` at the position of `fields`"),
        ("field: int", "", "Thing.field was removed"),
        ("self.label", "self._label", "Thing.label was removed"),
        ("__enter__", "_enter", "Thing.__enter__ was removed"),
        ("def size", "def length", "Thing.size was removed"),
        ("@property", "", "Thing.size has changed from attribute to function"),
        ("value, /", "/", "Thing.of no longer takes `value` by position"),
    ],
)
def test_break_is_found(old: str, new: str, expected: str, tmp_path: Path) -> None:
    assert breaks_after(old, new, tmp_path) == [expected]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("second=1", "second=1, more=None"),
        ("*, third=2", "third=2"),
        ("*, third=2", "**options"),
        ("first, second", "first=0, second"),
        ("value, /", "renamed, /"),
        ("ValueError", "UnicodeError"),
        ("_private", "_other"),
        ("def __init__(self, hub, fields):", OVERLOADS),
    ],
)
def test_compatible_change_is_accepted(old: str, new: str, tmp_path: Path) -> None:
    assert breaks_after(old, new, tmp_path) == []
