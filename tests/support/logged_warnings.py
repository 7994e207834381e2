"""Collect the warnings that any Python subprocess logs, even if its output is discarded."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

SITE_CUSTOMIZATION = """
import logging

def make_record(*args, make=logging.getLogRecordFactory(), **kwargs):
    record = make(*args, **kwargs)
    if (record.levelno or 0) >= logging.WARNING:
        with open({file!r}, "a") as file:
            file.write(record.getMessage().partition("\\n")[0] + "\\n")
    return record

logging.setLogRecordFactory(make_record)
"""


def record_warnings(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[], list[str]]:
    """Return a function that returns the first line of each warning and error logged since its previous call."""
    site, file = folder / "site", folder / "warnings"
    site.mkdir()
    file.touch()
    (site / "sitecustomize.py").write_text(SITE_CUSTOMIZATION.format(file=str(file)))
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
    taken_count = 0

    def take() -> list[str]:
        nonlocal taken_count
        lines = file.read_text().splitlines()[taken_count:]
        taken_count += len(lines)
        return lines

    return take
