"""The example applications under their real servers: a job finishes even if its worker is killed.

Nothing but that kill may cause a warning, from the server's start to its stop.
"""

from __future__ import annotations

import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
import urllib.error
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.logged_warnings import record_warnings
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment, served

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[2] / "examples"
GUNICORN = ("gunicorn", "--bind", "127.0.0.1:0", "--workers", "3")
SERVERS = {
    "flask_shop": (*GUNICORN, "app:app"),
    "fastapi_shop": ("uvicorn", "--port", "0", "--workers", "3", "app:app"),
    "django_shop": (*GUNICORN, "shop.wsgi"),
}
ORDER = {"number": 17, "items": [{"name": "lamp", "cents": 1999}, {"name": "chair", "cents": 4500}]}
LINES_MAX = 8
"""The maximum number of lines that an application may need in order to use zhero."""
WORKERS = 3
ORDERS = 10
"""The number of orders. Jobs rotate among the workers, so some of them run on the worker that is killed."""
TRIES = 5
"""The number of attempts, because on a busy machine all jobs may finish before the worker is killed."""


def members_count(folder: Path) -> int:
    completed = subprocess.run(
        [sys.executable, "-m", "zhero", "members", "--json"],
        cwd=folder,
        env=environment(folder),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return (
        sum(member["standing"] == "alive" for member in json.loads(completed.stdout))
        if completed.returncode == 0
        else 0
    )


def post_order(ask: Callable[..., Any]) -> Any:
    """Post an order and return the reply, or None if the worker was killed or none is available."""
    try:
        return ask("orders", post=ORDER)
    except urllib.error.URLError, http.client.HTTPException, ConnectionError:
        return None


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", variants(SERVERS, in_ci=["django_shop"]))
def test_job_finishes_after_its_web_worker_is_killed(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    take_warnings = record_warnings(tmp_path, monkeypatch)
    folder = tmp_path / name
    shutil.copytree(EXAMPLES / name, folder, ignore=shutil.ignore_patterns("__pycache__", ".zhero"))
    (folder / "zhero.toml").touch()
    if name == "django_shop":
        migrate = [sys.executable, "-m", "django", "migrate", "--run-syncdb", "--settings", "shop.settings"]
        subprocess.run(migrate, cwd=folder, capture_output=True, check=True, timeout=TIMEOUT_S)
    with served(folder, *SERVERS[name]) as ask, ThreadPoolExecutor(2 * WORKERS) as users:

        def all_workers_joined() -> bool:  # a Flask worker starts its node on its first request
            list(users.map(post_order, [ask] * 2 * WORKERS))
            return members_count(folder) == WORKERS

        for number in range(TRIES):
            until_sync(all_workers_joined)
            accepted = [until_sync(lambda: post_order(ask)) for _ in range(ORDERS)]
            assert number > 0 or take_warnings() == []
            os.kill(accepted[-1]["worker"], signal.SIGKILL)
            receipts = [until_sync(lambda job=job: receipt_of(ask, job["id"])) for job in accepted]
            assert {(receipt["order"], receipt["cents"]) for receipt in receipts} == {(17, 6499)}
            # the job started on the killed worker and ran again
            if max(receipt["attempt"] for receipt in receipts) > 1:
                break
        else:
            raise AssertionError("all jobs finished before its worker was killed")
        until_sync(all_workers_joined)
        take_warnings()  # Those about the kill are justified.
    assert take_warnings() == []


def receipt_of(ask: Callable[..., Any], job: str) -> Any:
    try:
        return ask(f"receipts/{job}")["receipt"]
    except urllib.error.HTTPError as error:
        raise AssertionError(error.read()[:1000]) from error
    except urllib.error.URLError, http.client.HTTPException, ConnectionError:
        return None


@pytest.mark.parametrize("name", SERVERS)
def test_example_application_needs_only_a_few_lines_of_zhero_code(name: str) -> None:
    files = [file for file in (EXAMPLES / name).rglob("*.py") if file.name != "tests.py"]
    lines = [line for file in files for line in file.read_text().partition('"""\n\n')[2].splitlines()]
    words = ("zhero", "Zhero(", "node.", "import node", "Node,", "send_receipt.enqueue", "lifespan(")
    own = [line for line in lines if any(word in line for word in words) and "attempt" not in line]
    assert 4 <= len(own) <= LINES_MAX, own
    readme = (EXAMPLES / "README.md").read_text()
    assert f"| `{name}/` |" in readme
