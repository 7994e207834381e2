"""The first things that a developer does, with the code from the README and the manual."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.manual import write_files
from tests.support.waiting import until_sync

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[2]
TIMEOUT_S = 90


@pytest.fixture(autouse=True)
def default_journal(own_directories: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")


def blocks_of(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (ROOT / page).read_text(encoding="utf-8"), re.M | re.S)


def write_files_of(page: str) -> None:
    write_files((ROOT / page).read_text(encoding="utf-8"), Path())


def python(*arguments: str) -> str:
    """Run Python, and return all that it has printed."""
    result = subprocess.run(
        [sys.executable, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        timeout=TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout


def zhero(*arguments: str) -> str:
    return python("-m", "zhero", *arguments)


@contextlib.contextmanager
def running_node(name: str, *options: str) -> Generator[Path]:
    """Run `zhero run`, and yield the file with its output."""
    log = Path(f"{name}.log")
    command = [sys.executable, "-m", "zhero", "run", "--name", name, *options]
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT) as process:
        try:
            started = f"node {name} at=".encode()
            until_sync(lambda: started in log.read_bytes() or process.poll() is not None, timeout_s=TIMEOUT_S)
            assert process.poll() is None
            yield log
        finally:
            process.kill()
            print(log.read_text(encoding="ascii", errors="ignore"))


def test_first_script_of_the_readme() -> None:
    Path("first.py").write_text(blocks_of("README.md", "python")[0], encoding="utf-8")
    output = python("first.py")
    assert "sent to ann@example.com" in output.splitlines()
    assert "Traceback" not in output


def test_job_of_the_tutorial_resumes_after_a_kill() -> None:
    write_files_of("docs/start/tutorial.md")
    with running_node("one") as first_log, running_node("two") as second_log:
        until_sync(lambda: "2 members" in zhero("status"))
        assert "sent the receipt for order 17" in python("checkout.py")
        job = zhero("enqueue", "export_orders", "-p", "pages=300").split()[-1]
        until_sync(lambda: "first run" in zhero("job", job))
        os.kill(int(Path("export.pid").read_text()), signal.SIGTERM if sys.platform == "win32" else signal.SIGKILL)
        until_sync(lambda: "resumed after page" in zhero("job", job), timeout_s=TIMEOUT_S)
        zhero("cancel", job)
        assert b"Traceback" not in first_log.read_bytes() + second_log.read_bytes()


def test_printed_link_opens_the_dashboard() -> None:
    write_files_of("docs/start/tutorial.md")
    with running_node("laptop", "--web", "127.0.0.1:0") as log:
        link = until_sync(lambda: re.search(r"(http://\S+/)#token=(\w+)\s", log.read_text(errors="replace")))
        request = urllib.request.Request(f"{link[1]}api/members", headers={"Authorization": f"Bearer {link[2]}"})
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(request, timeout=TIMEOUT_S) as response:
            assert b'"laptop"' in response.read()


def test_tests_of_the_django_project_pass() -> None:
    page = "docs/frameworks/django.md"
    python("-m", "django", "startproject", "shop", ".")
    python("manage.py", "startapp", "orders")
    write_files_of(page)
    python("manage.py", "makemigrations", "orders")
    assert "Ran 2 tests" in python("manage.py", "test", "orders.tests")
    assert "1 passed" in python("-m", "pytest", "-q", "--ds", "shop.settings")
