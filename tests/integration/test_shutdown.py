"""When a program with a node exits, each accepted job runs, stays in the journal, or is reported as lost."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.seeds import variants
from tests.support.waiting import until_sync
from zhero._api.hosting.serving import SIGNAL_MERGE_S

pytestmark = pytest.mark.slow

TIMEOUT_S = 30

START = """
import asyncio, atexit, multiprocessing, os, signal, sys, threading, time
import zhero

def note(text):
    with open("notes", "a") as file:
        file.write(f"{text}\\n")

@zhero.task
def invoice(number: int) -> None:
    time.sleep(0.2)
    note(number)

@zhero.task
async def remind(number: int, seconds: float = 0.2) -> None:
    await asyncio.sleep(seconds)
    note(number)

def enqueue(task, *numbers, **more):
    for number in numbers:
        task.enqueue_soon(number, **more).wait_accepted(10)

seconds = float(os.environ.get("DRAIN", 20))
node = zhero.Node(tasks=[invoice, remind], cluster="programs", workers=2, drain_timeout=seconds)
"""


def notes(folder: Path) -> list[str]:
    file = folder / "notes"
    return sorted(file.read_text().split()) if file.exists() else []


def run_program(folder: Path, program: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run a program until it exits by itself."""
    return subprocess.run(
        [sys.executable, "-c", START + program],
        cwd=folder,
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def test_program_exits_after_its_jobs_finish(tmp_path: Path) -> None:
    result = run_program(tmp_path, "node.start(); enqueue(invoice, 1, 2, 3); enqueue(remind, 4, 5, 6)")
    assert (result.returncode, result.stderr) == (0, "")
    assert notes(tmp_path) == list("123456")


@pytest.mark.release
def test_job_can_start_in_a_child_process_while_the_program_is_exiting(tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(
        "import pathlib, zhero\n\n"
        "@zhero.task(executor='process')\n"
        "def render(number: int) -> None:\n"
        "    pathlib.Path('notes').write_text(str(number))\n"
    )
    result = run_program(
        tmp_path, "import tasks; node.set_tasks([tasks.render]); node.start(); enqueue(tasks.render, 7)"
    )
    assert result.returncode == 0, result.stderr
    assert notes(tmp_path) == ["7"], result.stderr


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("sys.exit(7)", 7),
        pytest.param("raise KeyError", 1, marks=pytest.mark.release),
        ("signal.raise_signal(2)", -signal.SIGINT),
    ],
)
def test_abnormal_exit_drains_jobs_and_keeps_exit_code(line: str, code: int, tmp_path: Path) -> None:
    result = run_program(tmp_path, f"node.start(); enqueue(invoice, 1, 2, 3); {line}")
    assert result.returncode == code
    assert notes(tmp_path) == list("123")


@pytest.mark.release
def test_threads_can_enqueue_after_the_main_thread_ends(tmp_path: Path) -> None:
    program = """
def later():
    time.sleep(1)
    enqueue(invoice, 1, 2, 3)
node.start()
threading.Thread(target=later).start()
"""
    result = run_program(tmp_path, program)
    assert (result.returncode, result.stderr) == (0, "")
    assert notes(tmp_path) == list("123")


@pytest.mark.release
def test_exiting_program_logs_the_number_of_jobs_that_will_not_run(tmp_path: Path) -> None:
    result = run_program(tmp_path, "node.start(); enqueue(remind, 1, 2, 3, seconds=600)", DRAIN="3")
    assert "waiting up to 3 s for jobs" in result.stderr
    assert re.search(r"jobs that will not run node=.* jobs=3$", result.stderr, re.MULTILINE)


def test_unfinished_jobs_stay_in_the_journal_at_exit(tmp_path: Path) -> None:
    journal = {"ZHERO_DATA_DIR": str(tmp_path / "journal")}
    result = run_program(tmp_path, "node.start(); enqueue(remind.options(run_in=3600), 1)", **journal)
    assert (result.returncode, result.stderr) == (0, "")
    result = run_program(tmp_path, "node.start(); print(node.status_sync().queues['delayed'])", **journal)
    assert (result.returncode, result.stderr, result.stdout) == (0, "", "1\n")


@pytest.mark.release
@pytest.mark.parametrize("data_dir", variants(["journal", "none"], in_ci=["journal"]))
def test_node_can_be_stopped_from_atexit(data_dir: str, tmp_path: Path) -> None:
    result = run_program(
        tmp_path, "node.start(); atexit.register(node.stop); enqueue(invoice, 1, 2)", ZHERO_DATA_DIR=data_dir
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert notes(tmp_path) == list("12")


@pytest.mark.release
def test_asyncio_program_logs_the_unfinished_job_count_if_it_never_closes_the_node(tmp_path: Path) -> None:
    program = """
async def main():
    await node.__aenter__()
    for number in range(3):
        await remind.enqueue(number)
asyncio.run(main())
"""
    assert re.search(r"jobs that will not run node=.* jobs=3$", run_program(tmp_path, program).stderr, re.MULTILINE)


@pytest.mark.release
def test_jobs_finish_at_exit_even_if_the_event_loop_is_no_longer_running(tmp_path: Path) -> None:
    program = """
loop = asyncio.new_event_loop()
loop.run_until_complete(node.__aenter__())
for number in range(3):
    loop.run_until_complete(remind.enqueue(number))
"""
    assert run_program(tmp_path, program).returncode == 0
    assert notes(tmp_path) == list("012")


@pytest.mark.release
@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.release)])
def test_multiprocessing_child_drains_its_node_at_exit(method: str, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(START + "def work():\n    node.start(); enqueue(invoice, 1, 2, 3)\n")
    program = f"""
import worker
child = multiprocessing.get_context("{method}").Process(target=worker.work)
child.start(); child.join(); sys.exit(child.exitcode)
"""
    result = run_program(tmp_path, program)
    assert (result.returncode, result.stderr) == (0, "")
    assert notes(tmp_path) == list("123")


@pytest.mark.release
def test_forked_child_does_not_stop_the_parent_node(tmp_path: Path) -> None:
    program = """
import warnings
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
node.start()
if not os.fork():
    assert node.state == "forked" and node.stop() == 0
    try:
        enqueue(invoice, 0)
    except zhero.NotRunning as error:
        assert "in each worker" in str(error), error
    sys.exit(0)
assert os.wait()[1] == 0
enqueue(invoice, 1, 2, 3)
"""
    result = run_program(tmp_path, program)
    assert (result.returncode, result.stderr) == (0, "")
    assert notes(tmp_path) == list("123")


# --- zhero.run and zhero.serve ----------------------------------------------------------------------------------------

SERVES = {
    "worker": "zhero.run(node)",
    "threads": """
node.start()
threading.Thread(target=enqueue, args=[invoice, 7]).start()
sys.exit(zhero.run(node))
""",
    "asyncio": """
async def main():
    async with node:
        beside = asyncio.create_task(asyncio.sleep(600))
        return await zhero.serve(node)
sys.exit(asyncio.run(main()))
""",
}


@contextmanager
def serving(folder: Path, program: str, *before: str) -> Iterator[subprocess.Popen[str]]:
    """Start a program that runs until it gets a signal, and wait until it has enqueued two jobs."""
    (folder / "program.py").write_text(
        f"{START}\n"
        "def feed():\n"
        "    while node.state != 'running' or signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:\n"
        "        time.sleep(0.01)\n"
        "    enqueue(remind.on(node), 1, 2, seconds=float(os.environ.get('SECONDS', 1)))\n"
        "    note('ready')\n"
        "    while node.state == 'running':\n"
        "        time.sleep(0.01)\n"
        "    note('stopping')\n"
        "threading.Thread(target=feed, daemon=True).start()\n"
        f"{program}\nprint('returned')\n"
    )
    process = subprocess.Popen(
        [*before, sys.executable, "program.py"],
        cwd=folder,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        until_sync(lambda: "ready" in notes(folder) or process.poll() is not None)
        assert process.poll() is None, process.communicate()
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.communicate()


@pytest.mark.parametrize(
    ("number", "kind"),
    variants(
        [(number, kind) for number in (signal.SIGTERM, signal.SIGINT) for kind in SERVES],
        in_ci=[(signal.SIGTERM, "worker")],
    ),
)
def test_signal_stops_the_program_after_its_jobs_finish(number: int, kind: str, tmp_path: Path) -> None:
    with serving(tmp_path, SERVES[kind]) as process:
        process.send_signal(number)
        _, errors = process.communicate(timeout=TIMEOUT_S)
        assert (process.returncode, errors) == (0, "")
        assert {"1", "2"} < set(notes(tmp_path))


def test_second_signal_interrupts_running_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECONDS", "600")
    with serving(tmp_path, "sys.exit(zhero.run(node))") as process:
        process.send_signal(signal.SIGTERM)
        until_sync(lambda: "stopping" in notes(tmp_path))
        time.sleep(SIGNAL_MERGE_S)  # An earlier signal would count as a copy of the first.
        process.send_signal(signal.SIGTERM)
        _, errors = process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 2
        assert re.search(r"jobs that will not run node=.* jobs=2$", errors, re.MULTILINE)


@pytest.mark.release
def test_program_stops_gracefully_as_pid_1(tmp_path: Path) -> None:
    inside = ["unshare", "--pid", "--fork", "--kill-child"]
    if (
        shutil.which("unshare") is None
        or subprocess.run([*inside, "true"], capture_output=True, check=False).returncode
    ):
        pytest.skip("no pid namespaces here")
    with serving(tmp_path, "assert os.getpid() == 1; zhero.run(node)", *inside) as process:
        (first,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        os.kill(int(first), signal.SIGTERM)
        _, errors = process.communicate(timeout=TIMEOUT_S)
        assert (process.returncode, errors) == (0, "")
        assert {"1", "2"} < set(notes(tmp_path))


@pytest.mark.release
def test_zhero_run_returns_zero_when_the_program_stops_the_node(tmp_path: Path) -> None:
    result = run_program(tmp_path, "threading.Timer(1, node.stop).start(); print(zhero.run(node))")
    assert (result.returncode, result.stderr, result.stdout) == (0, "", "0\n")


@pytest.mark.release
def test_run_function_raises_a_helpful_error_inside_an_event_loop_or_background_thread(tmp_path: Path) -> None:
    program = """
async def main():
    try:
        zhero.run(node)
    except zhero.NodeError as error:
        print(error)
asyncio.run(main())
def thread():
    try:
        zhero.run(node)
    except zhero.NodeError as error:
        print(error)
threading.Thread(target=thread).start()
"""
    result = run_program(tmp_path, program)
    assert (result.returncode, result.stderr) == (0, "")
    assert ["await zhero.serve(node)" in result.stdout, "node.start() and node.stop()" in result.stdout] == [True, True]


@pytest.mark.release
def test_node_in_the_parent_process_stops_when_the_flask_reloader_starts(tmp_path: Path) -> None:
    """`python app.py` with `app.run(debug=True)`: both processes run the whole program."""
    (tmp_path / "app.py").write_text(
        START
        + """
from flask import Flask

def tell():
    while node.state != "closed":
        time.sleep(0.05)
    note("left")
    os.kill(os.getpid(), signal.SIGINT)

if __name__ == "__main__":
    node.start()
    if "WERKZEUG_RUN_MAIN" not in os.environ:
        threading.Thread(target=tell, daemon=True).start()
    Flask("shop").run(port=0, debug=True)
"""
    )
    variables = {name: text for name, text in os.environ.items() if name != "WERKZEUG_RUN_MAIN"}
    parent = subprocess.Popen(
        [sys.executable, "app.py"], cwd=tmp_path, env=variables, stderr=subprocess.DEVNULL, start_new_session=True
    )
    try:
        parent.wait(TIMEOUT_S)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(parent.pid, signal.SIGKILL)  # in case its child is still running
        parent.wait()
    assert notes(tmp_path) == ["left"]
