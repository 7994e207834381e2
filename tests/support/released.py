"""Released versions of zhero in child processes, for tests of upgrades."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import PATIENCE_S

COMMITS = {"0.1.0": "2d87b66", "0.2.0": "5a53405", "0.3.0": "7cc14b53", "0.4.0": "a7ce4568", "0.5.0": "e3f651d9"}
"""The commit of each release."""
PREVIOUS = "0.5.0"
"""The only release that can share a cluster with the current code."""
CURRENT = "current"
ROOT = Path(__file__).parents[2]
CACHE = ROOT / ".pytest_cache" / "releases"

_EVALUATE_INPUT = f"""
import ast, asyncio, inspect, json, sqlite3, sys

# Release 0.3.0 passes the timeout by position, which Python no longer allows.
_connect = sqlite3.connect
sqlite3.connect = lambda file, *given, **options: _connect(file, **dict(zip(["timeout"], given)), **options)

async def until(condition):
    async with asyncio.timeout({PATIENCE_S}):
        while not await evaluate(condition):
            await asyncio.sleep(0.02)

async def evaluate(expression):
    value = eval(compile(expression, "<test>", "eval", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), globals())
    return await value if inspect.isawaitable(value) else value

async def serve():
    async with hub:
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(await evaluate(line), default=repr), flush=True)

asyncio.run(serve())
"""


def by_tier(*versions: str) -> list[Any]:
    """Return releases as test parameters. CI runs those of the previous release, and the release tier all others."""
    return [pytest.param(version, marks=() if version == PREVIOUS else pytest.mark.release) for version in versions]


def release_folder(version: str, paths: Sequence[str] = ("zhero",)) -> Path:
    """Return a folder with some paths of a release. Skip the test if git lacks the commit."""
    commit = COMMITS[version]
    folder = CACHE / f"{commit}-{paths[0]}"
    if folder.exists():
        return folder
    found = subprocess.run(["git", "-C", ROOT, "archive", commit, *paths], capture_output=True)
    if found.returncode:
        pytest.skip(f"this clone has no commit {commit}")
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as scratch, tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        archive.extractall(Path(scratch, commit), filter="data")
        with suppress(OSError):  # A test in another process may have been faster.
            Path(scratch, commit).rename(folder)
    return folder


def released_zhero(version: str) -> dict[str, str]:
    """Return the environment variables that make Python import a release, or none for `CURRENT`."""
    if version == CURRENT:
        return {}
    return {"PYTHONPATH": str(release_folder(version)), "PYTHONDONTWRITEBYTECODE": ""}


class Program:
    """A node or a client in a child process. Calling it evaluates an expression there, which may use `await`."""

    def __init__(self, process: subprocess.Popen[str], log: Path) -> None:
        self._process = process
        self._log = log

    def __call__(self, expression: str) -> Any:
        assert self._process.stdout is not None
        print(expression, file=self._process.stdin, flush=True)
        line = self._process.stdout.readline()
        assert line, f"the program exited during {expression}:\n{self._log.read_text()}"
        return json.loads(line)

    def wait_until(self, condition: str) -> None:
        """Wait until the expression `condition` is true."""
        self(f"until({condition!r})")

    def stop(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()
        assert self._process.wait() == 0, self._log.read_text()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


class Deployment(ExitStack):
    """Programs of any release that share a folder and find only each other. They are killed on exit.

    Args:
        source: The application. It gets the program's name as its argument, and assigns a node or a client to `hub`.
        launcher: The command that runs each program.
    """

    def __init__(self, folder: Path, source: str, launcher: Sequence[str] = ()) -> None:
        super().__init__()
        self._launcher = launcher
        self.folder = folder
        self.log = folder / "log"
        self._source = source + _EVALUATE_INPUT
        (folder / "run").mkdir(mode=0o700)

    def _environment(self, version: str) -> dict[str, str]:
        return {**os.environ, "ZHERO_RUNTIME_DIR": str(self.folder / "run"), **released_zhero(version)}

    def start(self, version: str, name: str) -> Program:
        """Start a program, and wait until its `hub` is open."""
        command = [*self._launcher, sys.executable, "-c", self._source, name]
        env, pipe = self._environment(version), subprocess.PIPE
        with self.log.open("a") as log:
            process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=log, text=True, env=env, cwd=self.folder
            )
        self.enter_context(process)
        self.callback(process.kill)
        program = Program(process, self.log)
        package = ROOT if version == CURRENT else release_folder(version)
        assert Path(program("zhero.__file__")).parents[1].samefile(package)
        return program
