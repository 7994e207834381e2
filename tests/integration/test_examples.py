"""Run each program in examples/, and check that it exits by itself with the expected output."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.logged_warnings import record_warnings
from tests.support.seeds import variants

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"
TIMEOUT_S = 60.0
EXIT_GRACE_S = 5.0
"""How long the helper processes of a web server may keep running after the example has exited."""

EXPECTED_OUTPUT = {
    "hello": [
        "result: hello Ann",
        "inline, no queue: good morning Bob",
        "failed: divide failed: ZeroDivisionError: division by zero",
    ],
    "delayed": ["cancelled: True", "run_in: not early", "run_at: not early", "at once: not early", "delayed: 0"],
    "periodic": [
        "rejected: task tick is periodic, and its next run is already queued",
        "run 1: not early",
        "run 2: not early",
        "run 3: not early",
        "stopped: True",
        "schedule: tick stopped",
    ],
    "cron": [
        "rejected: task digest: cron='0 9 * * weekend': Bad day-of-week",
        "night: for 2026-03-28, planned at 02:30 +0100",
        "night: for 2026-03-29, planned at 03:00 +0200",
        "night: for 2026-03-30, planned at 02:30 +0200",
        "monday: planned at 09:00 +0200",
    ],
    "broadcast": [
        "succeeded everywhere: True",
        "web-1: done in this process",
        "web-2: done in another process",
        "web-3: done in another process",
        "debug: True",
        "succeeded everywhere: False",
        "enough space on: ['web-2', 'web-3']",
        "web-1: check_disk failed: OSError: less than 1000000000 bytes are free",
    ],
    "three_nodes_and_a_kill": [
        "accepted: 60 jobs by web-1",
        "killed: web-1",
        "finished: 60 of 60",
        "restarted: ",
        "owner: one of the survivors",
    ],
    "durable_steps": [
        "first process: reserve, charge",
        "second process: ship",
        "result: parcel for payment 700",
    ],
    "survives_a_crash": [
        "before the crash: ['0', '1', '2'",
        "results: ['0.jpg', '1.jpg', '2.jpg', '3.jpg', '4.jpg', '5.jpg', '6.jpg', '7.jpg']",
    ],
    "retries": [
        "call_shop: succeeded on try 3",
        "failed: buy failed: LookupError: out of stock",
        "discarded: buy was discarded by its task: Discard: not for sale",
        "failed job: lamp - LookupError: out of stock",
        "failed job: moon - Discard: not for sale",
        "retried: bought a lamp",
    ],
    "workflow": [
        "clean up: keeping the pages for a retry",
        "failed: page 3 is unreadable",
        "sent: False",
        "retried: 3 pages sent to ann@example.com",
        "Invoice 17 2 chairs 80",
        "1 lamp 35",
        "Thank you!",
    ],
    "processes": [
        "primes: 1229 counted in a child process",
        "primes: 2262 counted in a child process",
        "JobTimedOut: loop_forever ran longer than its timeout",
        "JobCrashed: crash crashed",
        "the node still works: 25",
    ],
    "sync_program": [
        "accepted",
        "cat.png at 200, resized in another thread",
        "cat.png at 800, resized in another thread",
        "lost jobs: 0",
    ],
    "plain_threads": [
        "POST: 202",
        "orders: 40",
        "GET: 200",
        "a chair, packed in another thread",
        "a lamp, packed in another thread",
        "lost jobs: 0",
    ],
    "web_app": [
        "members: 3",
        "POST: 202",
        "thumbnails: 30 made by ",
        "GET unknown job: 404",
        "sweeps: 5 or more, each in one worker only: True",
        "server exited with 0",
    ],
    "inside_a_web_app": [
        "POST /reports: 202",
        "GET immediately: 202",
        "GET later: 200 {'result': 'all is well with sales'}",
        "GET unknown job: 404",
    ],
    "client": [
        "100 degrees: 212.0",
        "0, 20, 37 degrees: [32.0, 68.0, 98.6]",
        "delayed: 1",
        "cancelled: True",
        "members: ['worker-1']",
        "node exited with 0",
    ],
    "limits": [f"{customer} {number}: after " for number in range(4) for customer in ("ann", "bob", "cleo")],
    "dict_tasks": [
        "enqueued: sent to ann",
        "run directly: sent to ann",
        "cancelled: True",
        "rejected: no member has a task named 'sendFax'",
        "action: 4",
        "failed: runAction failed: TaskNotFound: no action named 'nothing' on this node",
    ],
    "chat_server": ["connected: 2", "ping result: {'alive': 1, 'dropped': 1}", "connected: 1"],
}
"""For each example, the prefixes of lines that it must print."""

EXPECTED_LOG = {
    "hello": ["! job failed task=divide "],
    "broadcast": ["! job failed task=check_disk "],
    "three_nodes_and_a_kill": ["! member declared dead node=web-1 "],
    "retries": ["! job will retry task=call_shop ", "! job failed task=buy "],
    "workflow": ["! job failed task=read_page ", "! job failed task=(workflow) "],
    "processes": ["! job failed task=crash ", "! job failed task=loop_forever "],
    "dict_tasks": ["! job failed task=runAction "],
}
"""For each example with deliberate failures, the prefixes of its warnings. No process of an example may log others."""

REQUIRED_PACKAGES = {"web_app": ("starlette", "uvicorn")}
"""Optional packages that an example needs. The example is skipped if they are not installed."""

RUN_AS_MODULE = {"chat_server"}
"""Examples that import from `tasks/`, and must therefore run with `python -m`."""


def run(name: str) -> tuple[int, str, str]:
    """Run an example, and return its exit code, stdout and stderr.

    If the example leaves a process running, kill it and append a note to stderr.
    """
    target = ["-m", f"examples.{name}"] if name in RUN_AS_MODULE else [str(EXAMPLES / f"{name}.py")]
    process = subprocess.Popen(
        [sys.executable, "-W", "error", *target],
        cwd=ROOT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    with process:
        try:
            out, err = process.communicate(timeout=TIMEOUT_S)
        finally:
            has_leftovers = kill_group(process.pid)
    return process.returncode, out, err + ("a process is left running" if has_leftovers else "")


def kill_group(group: int) -> bool:
    """Wait for a process group to exit, then kill what remains. Return whether any process had to be killed."""
    deadline_s = time.monotonic() + EXIT_GRACE_S
    while (has_leftovers := is_running(group)) and time.monotonic() < deadline_s:
        time.sleep(0.05)
    try:
        os.killpg(group, signal.SIGKILL)
    except ProcessLookupError:
        pass
    return has_leftovers


def is_running(group: int) -> bool:
    """Return whether the group has a running process, not counting zombies."""
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return False
    listed = subprocess.run(["ps", "-A", "-o", "pgid=,stat="], capture_output=True, text=True, check=True, timeout=30)
    rows = [line.split() for line in listed.stdout.splitlines()]
    return any(pgid == str(group) and not stat.startswith("Z") for pgid, stat in rows)


@pytest.mark.parametrize(
    "name", variants(EXPECTED_OUTPUT, in_ci=["hello", "three_nodes_and_a_kill", "survives_a_crash"])
)
def test_example_prints_the_expected_output(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in REQUIRED_PACKAGES.get(name, ()):
        pytest.importorskip(module)
    take_warnings = record_warnings(tmp_path, monkeypatch)
    code, out, err = run(name)
    assert code == 0, err
    logged = take_warnings()
    prefixes = EXPECTED_LOG.get(name, [])
    assert all(any(line.startswith(prefix) for line in logged) for prefix in prefixes), logged
    assert all(line.startswith(tuple(prefixes)) for line in logged), logged
    assert prefixes or err == "", err
    assert "a process is left running" not in err
    lines = out.splitlines()
    missing = [prefix for prefix in EXPECTED_OUTPUT[name] if not any(line.startswith(prefix) for line in lines)]
    assert missing == [], out


def test_every_example_is_tested_and_listed() -> None:
    programs = {file.stem for file in EXAMPLES.glob("*.py")}
    assert programs == set(EXPECTED_OUTPUT)
    readme = (EXAMPLES / "README.md").read_text()
    assert [name for name in programs if f"| `{name}.py` |" not in readme] == []


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze is not installed")
    # systemd checks that the program exists.
    program = tmp_path / ".venv" / "bin" / "gunicorn"
    program.parent.mkdir(parents=True)
    program.touch(0o755)
    unit = tmp_path / "shop.service"
    unit.write_text((EXAMPLES / "flask_shop" / unit.name).read_text().replace("/srv/shop", str(tmp_path)))
    result = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60)
    # An unknown key or an invalid value is only a warning, which names the unit.
    assert result.returncode == 0, result.stderr
    assert unit.name not in result.stderr
