"""Wrapping a method of the core, to break it in a way that a checker must detect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

Patch = Callable[[pytest.MonkeyPatch], None]


def wrap(owner_class: type, name: str, change: Callable[..., Any]) -> Patch:
    """Return a patch that replaces a method with `change(original, self, *arguments)`."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        original = getattr(owner_class, name)
        monkeypatch.setattr(owner_class, name, lambda self, *args, **kwargs: change(original, self, *args, **kwargs))

    return patch
