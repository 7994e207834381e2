"""Helpers that run an application under a real web server, for the framework tests."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.waiting import until_sync

UWSGI_GRACEFUL_STOP = '--hook-master-start "unix_signal:15 gracefully_kill_them_all"'
TIMEOUT_S = 60
LISTENING_LINE = re.compile(r"http://127\.0\.0\.1:(\d+)")
"""The pattern of the line that a server logs when it is listening."""


def environment(folder: Path) -> dict[str, str]:
    """Return the environment for a non-test process that discovers only the nodes started in this folder."""
    (folder / "run").mkdir(mode=0o700, exist_ok=True)
    variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    return {**variables, "ZHERO_RUNTIME_DIR": str(folder / "run")}


@contextmanager
def served(folder: Path, *command: str) -> Iterator[Callable[..., Any]]:
    """Run `python -m COMMAND` in a folder, and yield a function that sends it an HTTP request.

    The function takes a path, and optionally a method or a JSON value to post.
    """
    log = folder / "log"
    with log.open("w") as output:
        server = subprocess.Popen(
            [sys.executable, "-m", *command], cwd=folder, env=environment(folder), stderr=output, start_new_session=True
        )
    try:
        port = until_sync(lambda: LISTENING_LINE.search(log.read_text()))[1]

        def ask(path: str, method: str = "GET", post: object = None) -> Any:
            data = None if post is None else json.dumps(post).encode()
            request = urllib.request.Request(
                f"http://127.0.0.1:{port}/{path}",
                data,
                {"content-type": "application/json"},
                method=method if data is None else "POST",
            )
            with urllib.request.urlopen(request, timeout=TIMEOUT_S) as answer:
                text = answer.read().decode()
            return text if answer.headers["content-type"].startswith("text/event-stream") else json.loads(text)

        yield ask
    finally:
        server.terminate()
        server.wait(TIMEOUT_S)
