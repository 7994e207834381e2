"""Tests of the command line against a real `zhero run` process."""

from __future__ import annotations

import json
import os
import pty
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.json_lines import read_complete_lines
from tests.support.processes import is_gone
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from zhero._api.hosting.serving import SIGNAL_MERGE_S
from zhero._cli.main import main

pytestmark = pytest.mark.slow

PATIENCE_S = 20.0

TASKS = """\
import asyncio
import os
import time
from pathlib import Path

import zhero


@zhero.task()
async def add(a: int, b: int = 1) -> int:
    return a + b


@zhero.task()
async def fail() -> None:
    raise ValueError("no luck")


@zhero.task()
async def slow(folder: str, seconds: float) -> None:
    Path(folder, "started").touch()
    await asyncio.sleep(seconds)
    Path(folder, "ended").touch()


@zhero.task()
async def block(folder: str) -> None:
    Path(folder, "started").touch()
    time.sleep(600)


@zhero.task()
def thread(folder: str) -> None:
    Path(folder, "started").touch()
    time.sleep(600)


@zhero.task(executor="process")
def child(folder: str) -> None:
    Path(folder, "child.part").write_text(str(os.getpid()))
    Path(folder, "child.part").rename(Path(folder, "child"))
    time.sleep(600)


@zhero.task(frequency="1h")
async def tick() -> None:
    pass
"""

APP = """\
import zhero


@zhero.task()
async def greet(name: str) -> str:
    return f"hello {name}"


node = zhero.Node(name="from-app", tasks=[greet])


def make() -> zhero.Node:
    return zhero.Node(name="from-factory", tasks=[greet])
"""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create an application folder and make it the working directory."""
    (tmp_path / "zhero.toml").touch()
    (tmp_path / "tasks").mkdir()
    (tmp_path / "tasks" / "some.py").write_text(TASKS)
    (tmp_path / "app.py").write_text(APP)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def errors_of(result: subprocess.CompletedProcess[str]) -> list[str]:
    """Return the error messages on stderr, without the log lines."""
    return [line for line in result.stderr.splitlines() if line.startswith("zhero: ")]


class RunningNode:
    """A running `zhero run` process. `log` is its output so far."""

    def __init__(self, process: subprocess.Popen[bytes], file: Path) -> None:
        self.process = process
        self._file = file

    @property
    def log(self) -> str:
        return self._file.read_text()

    def stop(self, number: int = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.process.wait(PATIENCE_S)


@contextmanager
def running(project: Path, *argv: str) -> Generator[RunningNode]:
    """Start a node in its own process and wait until it is reachable. Kill it on exit if it still runs."""
    runtime_dir = Path(os.environ["ZHERO_RUNTIME_DIR"])
    before = set(runtime_dir.glob("*/*.json"))
    file = project / f"log-{len(list(project.glob('log-*')))}"
    with open(file, "wb") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "zhero", "run", *argv], cwd=project, stdout=log, stderr=subprocess.STDOUT
        )
    node = RunningNode(process, file)
    try:
        until_sync(
            lambda: process.poll() is not None or set(runtime_dir.glob("*/*.json")) - before, "the node did not start"
        )
        assert process.poll() is None, node.log
        yield node
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()


def failing_run(project: Path, *argv: str) -> subprocess.CompletedProcess[str]:
    """Run a `zhero run` command that is expected to fail at startup."""
    return subprocess.run(
        [sys.executable, "-m", "zhero", "run", *argv],
        cwd=project,
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )


class Shell:
    """A runner for `zhero` commands in this process."""

    def __init__(self, capture: pytest.CaptureFixture[str]) -> None:
        self._capture = capture

    def __call__(self, *argv: str, code: int = 0) -> str:
        """Run a command, check its exit code, and return its stdout, or its stderr if stdout is empty."""
        exit_code = main(argv)
        output = self._capture.readouterr()
        assert exit_code == code, output
        if code:
            assert output.err.startswith("zhero: ")
            assert output.err.count("\n") == 1
        return output.out or output.err

    def read(self, *argv: str) -> Any:
        return json.loads(self(*argv, "--json"))


@pytest.fixture
def zhero(capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(capsys)


# --- client commands ----------------------------------------------------------------------------------------------


def test_commands_enqueue_jobs_and_show_their_results_and_counts(project: Path, zhero: Shell) -> None:
    with running(project, "--name", "one", "--workers", "2") as node:
        assert zhero("enqueue", "add", "-p", "a=2", "--wait") == "3\n"
        assert zhero("enqueue", "add", "--json", '{"a": 2, "b": 5}', "--wait") == "7\n"
        assert "no luck" in zhero("enqueue", "fail", "--wait", code=1)
        assert zhero.read("stats")["totals"]["succeeded"] == 2
        assert zhero.read("stats")["tasks"]["fail"]["dead"] == 1

        status = zhero.read("status")
        (member,) = status["members"]
        assert (member["name"], member["owner"], member["pid"]) == ("one", True, node.process.pid)
        assert {"add", "fail", "slow", "tick"} <= set(member["tasks"])
        assert [plan["name"] for plan in status["plans"]] == ["tick"]
        assert status["queues"]["delayed"] == 1
        assert status["dead"] == 1
        assert zhero.read("members") == status["members"]
        for command in ("status", "members", "stats", "jobs", "failed"):
            assert zhero(command)
        assert node.stop() == 0


@pytest.mark.release
def test_top_command_reconnects_after_its_node_dies_and_exits_on_ctrl_c(project: Path) -> None:
    seen = project / "seen"

    def samples() -> list[Any]:
        return read_complete_lines(seen)

    with open(seen, "wb") as out, open(project / "stderr", "wb") as err, ExitStack() as cleanup:
        with running(project, "--name", "one") as node:
            top_process = subprocess.Popen(
                [sys.executable, "-m", "zhero", "top", "--json", "--every", "0.1"], cwd=project, stdout=out, stderr=err
            )
            cleanup.enter_context(top_process)
            cleanup.callback(top_process.kill)
            until_sync(lambda: len(samples()) >= 2, "top printed no second sample")
            assert [member["name"] for member in samples()[-1]["status"]["members"]] == ["one"]
            assert samples()[-1]["stats"]["totals"]["dead"] == 0
            node.stop(signal.SIGKILL)
        until_sync(lambda: "; retrying" in (project / "stderr").read_text(), "top did not report the outage")
        with running(project, "--name", "two"):
            until_sync(lambda: samples()[-1]["status"]["members"][0]["name"] == "two", "top did not find the new node")
            top_process.send_signal(signal.SIGINT)
            assert top_process.wait(PATIENCE_S) == 0
    assert seen.read_bytes().endswith(b"\n")


def test_top_command_redraws_the_screen_and_fits_it_to_the_terminal(project: Path) -> None:
    master_fd, terminal_fd = pty.openpty()
    try:
        with running(project, "--name", "one"):
            env = {**os.environ, "COLUMNS": "30", "LINES": "8"}
            top_process = subprocess.Popen(
                [sys.executable, "-m", "zhero", "top", "--every", "0.1"], cwd=project, env=env, stdout=terminal_fd
            )
            shown = b""
            while shown.count(b"\x1b[H") < 3:
                assert select.select([master_fd], [], [], PATIENCE_S)[0], shown
                shown += os.read(master_fd, 65536)
            top_process.send_signal(signal.SIGINT)
            assert top_process.wait(PATIENCE_S) == 0
    finally:
        os.close(terminal_fd)
        os.close(master_fd)
    lines = shown.decode().split("\x1b[H")[1].removesuffix("\x1b[J").split("\r\n")
    assert lines[0].startswith("cluster ")
    assert any(line.startswith("one ") for line in lines)
    assert len(lines) == 8
    assert max(len(line.removesuffix("\x1b[K")) for line in lines) <= 30


def test_failed_jobs_are_listed_retried_and_discarded(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("enqueue", "fail", "--wait", code=1)
        (dead,) = zhero.read("failed")
        assert (dead["name"], dead["error"], dead["state"]) == ("fail", "ValueError: no luck", "dead")
        assert "some.py" in dead["traceback"]
        zhero("retry", dead["id"])
        until_sync(lambda: zhero.read("stats")["tasks"]["fail"]["dead"] == 2, "the job did not run again")
        zhero("discard", dead["id"])
        assert zhero.read("failed") == []
        zhero("discard", dead["id"], code=1)
        assert node.stop() == 0


@pytest.mark.release
@pytest.mark.parametrize(("command", "succeeded"), [("retry", 3), ("discard", 0)])
def test_held_jobs_of_a_forgotten_journal_are_retried_or_discarded(
    project: Path, zhero: Shell, command: str, succeeded: int
) -> None:
    (project / "tasks" / "memory.py").write_text(
        "from zhero._core.shard import forgotten, lineage\n\n"
        "lineage.LOGS_MAX_COUNT = 1\nforgotten.among = lambda summary, logs: [*logs]\n"
    )

    def states() -> list[str]:
        return [job["state"] for job in zhero.read("jobs") if job["name"] == "add"]

    with running(project, "--data-dir", "old", "--workers", "0") as old:
        for _ in range(3):
            zhero("enqueue", "add", "-p", "a=1")
        assert old.stop() == 0
    with running(project, "--data-dir", "new"):
        zhero("enqueue", "fail", "--wait", code=1)
        with running(project, "--data-dir", "old"):
            until_sync(lambda: states() == ["doubtful"] * 3, "no job was held")
            assert zhero(command, "--held").startswith("3 held jobs")
            until_sync(lambda: not states(), "the jobs are still held")
            assert zhero.read("stats")["tasks"]["add"]["succeeded"] == succeeded


@pytest.mark.release
def test_job_is_not_cancelled_while_a_stopped_node_has_its_newest_state(project: Path, zhero: Shell) -> None:
    def states() -> list[str]:
        return [job["state"] for job in zhero.read("jobs") if job["name"] == "add"]

    with running(project, "--data-dir", "primary") as primary:
        with running(project, "--data-dir", "backup") as backup:
            until_sync(lambda: "member joined" in primary.log, "the backup did not join")
            job = zhero("enqueue", "add", "-p", "a=1", "--in", "3600").strip()
            assert backup.stop() == 0
        assert primary.stop() == 0
    with running(project, "--data-dir", "backup"):
        until_sync(lambda: states() == ["doubtful"], "the job was not held")
        assert "an absent node has its newest state" in zhero("cancel", job, code=3)
        with running(project, "--data-dir", "primary"):
            until_sync(lambda: states() == ["delayed"], "the job is still held")
            zhero("cancel", job)
            assert not states()


@pytest.mark.release
def test_success_on_an_absent_node_outranks_a_discard(project: Path, zhero: Shell) -> None:
    def states() -> list[str]:
        return [job["state"] for job in zhero.read("jobs") if job["name"] == "add"]

    with running(project, "--data-dir", "primary") as primary:
        with running(project, "--data-dir", "backup") as backup:
            until_sync(lambda: "member joined" in primary.log, "the backup did not join")
            zhero("pause", "add")
            job = zhero("enqueue", "add", "-p", "a=1", "--in", "0.1").strip()
            assert backup.stop() == 0
        zhero("resume", "add")
        until_sync(lambda: not states(), "the job did not run")
        assert primary.stop() == 0
    with running(project, "--data-dir", "backup"):
        until_sync(lambda: states() == ["doubtful"], "the job was not held")
        zhero("discard", job)
        with running(project, "--data-dir", "primary"):
            until_sync(lambda: len(zhero.read("history", "add")) == 2, "an ending is missing")
            assert zhero.read("job", job)["status"] == "succeeded"


@pytest.mark.release
def test_job_command_shows_scheduled_cancelled_and_failed_jobs(project: Path, zhero: Shell) -> None:
    with running(project, "--name", "one") as node:
        later = zhero("enqueue", "add", "-p", "a=1", "--in", "3600").strip()
        shown = zhero("job", later)
        assert "scheduled at" in shown
        assert "param a" in shown
        zhero("cancel", later)
        assert "cancelled" in zhero("job", later)
        for _ in range(2):
            zhero("enqueue", "fail", "--wait", code=1)
        assert zhero("status").startswith("cluster ")
        assert "1 member" in zhero("status")
        assert "2 failed" in zhero("status")
        (dead, _) = zhero.read("failed")
        shown = zhero("job", dead["id"])
        assert "ValueError: no luck" in shown
        assert "some.py" in shown
        assert zhero("retry", "--all", "fail") == "2 jobs of fail will run again\n"
        until_sync(lambda: zhero.read("stats")["tasks"]["fail"]["dead"] == 4, "the jobs did not run again")
        assert zhero("discard", "--all", "fail") == "2 jobs of fail discarded\n"
        assert "no-such-job" in zhero("job", "no-such-job", code=1)
        assert node.stop() == 0


def test_delayed_job_is_listed_and_cancelled(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        job = zhero("enqueue", "add", "-p", "a=1", "--in", "3600").strip()
        (view,) = zhero.read("jobs", "--name", "add")
        assert (view["id"], view["state"], view["params"]) == (job, "delayed", {"a": 1})
        later = zhero("enqueue", "add", "-p", "a=1", "--at", "2099-01-01T00:00:00+00:00", code=2)
        assert "ten years" in later
        zhero("cancel", job)
        assert zhero.read("jobs", "--name", "add") == []
        zhero("cancel", job, code=1)
        assert node.stop() == 0


def test_commands_can_stop_and_restart_a_periodic_task(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("stop-task", "tick")
        zhero("stop-task", "tick", code=1)
        assert zhero.read("status")["plans"][0]["stopped"] is True
        zhero("start-task", "tick")
        assert zhero.read("status")["plans"][0]["stopped"] is False
        assert "add" in zhero("stop-task", "add", code=2)
        assert "already" in zhero("enqueue", "tick", code=1)
        assert node.stop() == 0


def test_invalid_request_enqueues_nothing(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        assert "no_such_task" in zhero("enqueue", "no_such_task", code=2)
        assert "bogus" in zhero("enqueue", "add", "-p", "bogus=1", code=2)
        assert "max_payload" in zhero("enqueue", "add", "--json", json.dumps({"a": "x" * 17_000_000}), code=2)
        assert "32 hexadecimal digits" in zhero("cancel", "nonsense", code=1)
        assert "not known" in zhero("retry", "0" * 32, code=1)
        assert zhero.read("status")["queues"]["global"] == 0
        assert node.stop() == 0


@pytest.mark.parametrize(
    ("setting", "job", "expected"),
    [
        ({"ZHERO_MAX_JOBS": "3"}, ("add", "-p", "a=1"), "3 jobs (max_jobs)"),
        pytest.param(
            {"ZHERO_MAX_BYTES": "1000"}, ("child", "-p", "folder=" + "x" * 300), "max_bytes", marks=pytest.mark.release
        ),
    ],
)
def test_full_queue_refuses_new_jobs_and_keeps_existing_ones(
    setting: dict[str, str],
    job: tuple[str, ...],
    expected: str,
    project: Path,
    zhero: Shell,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, value in setting.items():
        monkeypatch.setenv(name, value)
    with running(project, "--workers", "0", "--drain-timeout", "0") as node:
        job_ids = [zhero("enqueue", *job).strip() for _ in range(3)]
        output = zhero("enqueue", *job, code=1)
        assert expected in output
        assert "nothing was enqueued" in output
        assert [job["id"] for job in zhero.read("jobs", "--name", job[0])] == job_ids
        assert node.stop() == 1


def test_killed_node_leaves_no_child_process_and_can_be_restarted(project: Path, zhero: Shell) -> None:
    entries = Path(os.environ["ZHERO_RUNTIME_DIR"])
    with running(project) as node:
        zhero("enqueue", "child", "-p", f"folder={project}")
        until_sync((project / "child").exists, "the job did not start")
        child = int((project / "child").read_text())
        try:
            assert node.stop(signal.SIGKILL) == -signal.SIGKILL
            until_sync(lambda: is_gone(child), "the child process outlives its node")
        finally:
            if not is_gone(child):
                os.kill(child, signal.SIGKILL)
    assert list(entries.glob("*/*.json"))
    assert "no node" in zhero("status", code=3)
    assert list(entries.glob("*/*.json")) == []
    with running(project) as node:
        assert zhero("enqueue", "add", "-p", "a=1", "--wait") == "2\n"
        assert node.stop() == 0


def test_commands_exit_with_code_3_when_no_node_is_running(project: Path, zhero: Shell) -> None:
    for command in (["status"], ["jobs", "--json"], ["enqueue", "add"], ["cancel", "0" * 32]):
        assert "no node" in zhero(*command, code=3)


@pytest.mark.release
def test_cluster_option_selects_the_cluster(project: Path, zhero: Shell) -> None:
    with running(project, "--cluster", "blue") as node:
        zhero("status", code=3)
        assert zhero.read("status", "--cluster", "blue")["cluster"] == "blue"
        (member,) = zhero.read("members", "--cluster", "blue")
        assert zhero.read("members", "--cluster", "blue", "--join", member["endpoint"]) == [member]
        assert "another cluster" in zhero("status", "--cluster", "red", "--join", member["endpoint"], code=3)
        assert node.stop() == 0


# --- run ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.release), signal.SIGHUP]
)
def test_stop_signal_lets_running_jobs_finish(number: int, project: Path, zhero: Shell, request) -> None:
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # Under `nohup`, the node would inherit SIG_IGN.
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, previous))
    with running(project) as node:
        zhero("enqueue", "slow", "-p", f"folder={project}", "-p", "seconds=0.5")
        until_sync((project / "started").exists, "the job did not start")
        assert node.stop(number) == 0
        assert (project / "ended").exists()
        assert "drain" in node.log
    assert "no node" in zhero("status", code=3)


@pytest.mark.release
def test_two_simultaneous_stop_signals_count_as_one_signal(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("enqueue", "slow", "-p", f"folder={project}", "-p", "seconds=1")
        until_sync((project / "started").exists, "the job did not start")
        node.process.send_signal(signal.SIGTERM)  # A supervisor may signal both the group and the process.
        time.sleep(0.005)
        assert node.stop() == 0
        assert (project / "ended").exists()


def test_second_stop_signal_stops_the_node_without_waiting_for_running_jobs(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("enqueue", "slow", "-p", f"folder={project}", "-p", "seconds=600")
        until_sync((project / "started").exists, "the job did not start")
        node.process.send_signal(signal.SIGTERM)
        until_sync(lambda: "drain" in node.log, "the node did not log that it is draining")
        time.sleep(SIGNAL_MERGE_S)
        assert node.stop() == 1
        assert node.log.splitlines()[-1] == "zhero: accepted jobs that were lost at shutdown: 1"
        assert not (project / "ended").exists()


@pytest.mark.release
def test_second_signal_stops_the_node_although_a_thread_is_still_busy(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("enqueue", "thread", "-p", f"folder={project}")
        until_sync((project / "started").exists, "the job did not start")
        node.process.send_signal(signal.SIGTERM)
        until_sync(lambda: "drain" in node.log, "the node did not log that it is draining")
        time.sleep(SIGNAL_MERGE_S)
        assert node.stop() == 1


@pytest.mark.release
def test_repeated_stop_signals_kill_a_node_whose_event_loop_is_blocked(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        zhero("enqueue", "block", "-p", f"folder={project}")
        until_sync((project / "started").exists, "the job did not start")
        until_sync(lambda: ended_by_signals(node), "the node is still running")
        assert node.process.returncode == -signal.SIGINT


def ended_by_signals(node: RunningNode) -> bool:
    if node.process.poll() is None:
        node.process.send_signal(signal.SIGINT)  # Signals close together may count as one, so keep sending.
    return node.process.poll() is not None


def test_node_exits_when_the_drain_timeout_expires(project: Path, zhero: Shell) -> None:
    with running(project, "--drain-timeout", "0.1") as node:
        zhero("enqueue", "slow", "-p", f"folder={project}", "-p", "seconds=600")
        until_sync((project / "started").exists, "the job did not start")
        assert node.stop() == 1


@pytest.mark.release
def test_log_file_has_timestamps_and_no_colour(project: Path, zhero: Shell) -> None:
    with running(project) as node:
        job = zhero("enqueue", "fail").strip()
        until_sync(lambda: f"job failed task=fail id={job}" in node.log, "the failure is not logged")
        assert node.stop() == 0
    assert "\x1b" not in node.log
    line = next(line for line in node.log.splitlines() if f"job failed task=fail id={job}" in line)
    time.strptime(line[:8], "%H:%M:%S")
    assert line[8] == "."
    assert line[9:12].isdigit()


@pytest.mark.parametrize(
    ("reference", "name"),
    variants([("app:node", "from-app"), ("app:make", "from-factory")], in_ci=[("app:node", "from-app")]),
)
def test_run_command_starts_a_node_imported_from_the_application(
    reference: str, name: str, project: Path, zhero: Shell
) -> None:
    with running(project, reference) as node:
        assert [member["name"] for member in zhero.read("members")] == [name]
        assert zhero("enqueue", "greet", "-p", "name=ann", "--wait") == '"hello ann"\n'
        assert node.stop() == 0


def test_node_starts_even_if_the_tasks_folder_is_missing(project: Path, zhero: Shell) -> None:
    (project / "tasks" / "some.py").unlink()
    (project / "tasks").rmdir()
    with running(project) as node:
        assert zhero.read("members")
        assert node.stop() == 0


@pytest.mark.release
def test_task_files_can_import_each_other(project: Path, zhero: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONSAFEPATH", "1")  # Like the installed command, omit the working directory from the path.
    (project / "tasks" / "more.py").write_text("from tasks.some import add\nsame = add\n")
    with running(project, "--tasks", "tasks") as node:
        assert zhero("enqueue", "add", "-p", "a=1", "--wait") == "2\n"
        assert node.stop() == 0


def test_port_in_use_is_reported_in_one_line(project: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = failing_run(project, "--bind", f"tcp://127.0.0.1:{port}")
    assert (result.returncode, result.stdout, len(errors_of(result))) == (1, "", 1)
    assert f"{port}" in result.stderr


def test_unusable_runtime_directory_error_suggests_a_fix(
    project: Path, zhero: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "taken").touch()
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(project / "taken"))
    result = failing_run(project)
    assert (result.returncode, result.stdout, len(errors_of(result))) == (1, "", 1)
    assert "set ZHERO_RUNTIME_DIR" in result.stderr
    assert "set ZHERO_RUNTIME_DIR" in zhero("status", code=1)


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--workers", "-1"], "workers"),
        pytest.param(["--workers", "many"], "workers", marks=pytest.mark.release),
        pytest.param(["--bind", "tcp://0.0.0.0:0"], "insecure", marks=pytest.mark.release),
        pytest.param(["--bind", "nonsense"], "bind", marks=pytest.mark.release),
        pytest.param(["--drain-timeout", "soon"], "drain_timeout", marks=pytest.mark.release),
        pytest.param(["--cluster", "../evil"], "cluster", marks=pytest.mark.release),
        pytest.param(["app:nothing"], "nothing", marks=pytest.mark.release),
        pytest.param(["app:node", "--workers", "3"], "--workers", marks=pytest.mark.release),
    ],
)
def test_invalid_run_option_is_a_usage_error(argv: list[str], expected: str, project: Path) -> None:
    result = failing_run(project, *argv)
    assert (result.returncode, result.stdout, result.stderr.count("\n")) == (2, "", 1)
    assert result.stderr.startswith("zhero: ")
    assert expected in result.stderr


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("def broken(:\n", "SyntaxError"),
        pytest.param("import nowhere_to_be_found\n", "ModuleNotFoundError", marks=pytest.mark.release),
        pytest.param(
            "import zhero\n\n@zhero.task\nasync def add(): ...\n",
            "two tasks are named 'add'",
            marks=pytest.mark.release,
        ),
        pytest.param(
            "import zhero\n\nclass Clean(zhero.Task):\n    name = 'clean'\n",
            "`run` is missing",
            marks=pytest.mark.release,
        ),
        pytest.param(
            "CLEAN = {'name': 'clean', 'scope': 'any', 'frequency': 0, 'run': print}\n",
            "description is missing",
            marks=pytest.mark.release,
        ),
        pytest.param(
            "import zhero\n\n@zhero.task(frequency=5)\nasync def quick(): ...\n", "frequency", marks=pytest.mark.release
        ),
        pytest.param(
            "import zhero\n\n@zhero.task(scope='some')\nasync def who(): ...\n", "scope", marks=pytest.mark.release
        ),
    ],
)
def test_invalid_task_file_prevents_startup(text: str, expected: str, project: Path) -> None:
    (project / "tasks" / "bad.py").write_text(text)
    result = failing_run(project)
    assert (result.returncode, result.stdout, result.stderr.count("\n")) == (2, "", 1)
    assert "bad.py" in result.stderr
    assert expected in result.stderr
