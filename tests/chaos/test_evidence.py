"""Tests that a failed chaos trial keeps its logs and shows where it failed."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from tests.support.run_log import LogReader, LogWriter
from tests.support.trials import TrialFailed

from . import __main__ as command
from .cluster import supervise


async def trial(error: BaseException | None) -> None:
    async with supervise() as supervisor:
        supervisor.note("something")
        LogWriter(supervisor.folder, "n1").accepted("work", ["j"], 0)
        if error is not None:
            raise error


@pytest.mark.parametrize(
    "error", [TrialFailed("lost"), TimeoutError(), KeyboardInterrupt()], ids=lambda error: type(error).__name__
)
def test_logs_are_kept_after_any_exception(
    error: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with pytest.raises(type(error)):
        asyncio.run(trial(error))
    (folder,) = tmp_path.iterdir()
    assert str(folder) in capsys.readouterr().out
    assert LogReader(folder).read().accepted["j"].enqueuer == "n1"
    assert "something" in (folder / "history").read_text()


def test_logs_are_removed_after_a_successful_trial(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    asyncio.run(trial(None))
    assert list(tmp_path.iterdir()) == []


def test_exception_with_an_empty_message_is_printed_with_its_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def hangs() -> None:
        async with asyncio.timeout(0):
            await asyncio.sleep(60)

    monkeypatch.setattr(command, "trials", lambda seed, profile: {"storm": hangs})
    monkeypatch.setattr(sys, "argv", ["chaos", "--seed", "7"])
    assert command.main() == 1
    output = capsys.readouterr().out
    assert "in hangs" in output
    assert output.splitlines()[-1] == "seed 7 storm: FAILED, TimeoutError"
