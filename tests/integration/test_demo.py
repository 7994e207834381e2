"""The demo as users run it, with three nodes and two kills, and every way in which it can end."""

from __future__ import annotations

import asyncio
import os
import pty
import re
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

import zhero
from examples.demo import __main__ as program
from examples.demo.analysis import analyse_all, list_sources, standard_library
from examples.demo.processes import DemoNodes
from examples.demo.run_log import RunLogReader
from tests.support.processes import children_of, is_gone
from tests.support.waiting import until_sync

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="child processes are POSIX only"),
    pytest.mark.timeout(240),
]

TIMEOUT_S = 120.0
PROJECT = Path(__file__).parents[2]
LAST_LINE = r"lost=(\d+) equal=(yes|no) nodes=(\d+) killed=(\d+)"
COUNTS = r"jobs=(\d+) done=(\d+) repeated=(\d+) running=(\d+) untold=(\d+)"


class Demo:
    """A running demo process and its output so far."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.output: list[str] = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        self.output.extend(iter(self.process.stdout.readline, ""))

    def has_printed(self, start: str) -> bool:
        return any(line.startswith(start) for line in self.output)

    def descendants(self) -> set[int]:
        """Return the ids of all descendant processes of the demo."""
        found: set[int] = set()
        new = {self.process.pid}
        while new:
            new = {child for pid in new for child in children_of(pid)} - found
            found |= new
        return found

    def wait_for_exit(self) -> tuple[int, list[str], str]:
        """Wait for the demo to exit, and return its exit code, its output lines and its stderr."""
        assert self.process.stderr is not None
        errors = self.process.stderr.read()
        code = self.process.wait(TIMEOUT_S)
        self._reader.join(TIMEOUT_S)
        return code, [line.rstrip("\n") for line in self.output], errors

    def close(self) -> None:
        self._reader.join(TIMEOUT_S)
        for stream in (self.process.stdout, self.process.stderr):
            if stream is not None:
                stream.close()


@contextmanager
def demo(folder: Path, *argv: str) -> Generator[Demo]:
    """Start the demo with `folder` as its temporary directory, and kill it at the end if it is still running."""
    folder.mkdir(exist_ok=True)
    # Tests that run in the background may ignore SIGINT, and the new process would inherit that.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "examples.demo", *argv],
            cwd=PROJECT,
            env={**os.environ, "TMPDIR": str(folder)},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
    finally:
        signal.signal(signal.SIGINT, before)
    running = Demo(process)
    try:
        yield running
    finally:
        process.kill()
        process.wait()
        running.close()


# --- complete runs ----------------------------------------------------------------------------------------------------


def test_demo_loses_no_job_when_two_nodes_are_killed(tmp_path: Path) -> None:
    report = tmp_path / "report.md"
    with demo(tmp_path / "tmp", "--limit", "60", "--report", str(report)) as running:
        code, lines, errors = running.wait_for_exit()
    assert (code, errors) == (0, ""), lines
    assert lines[-1] == "lost=0 equal=yes nodes=3 killed=2"
    jobs, done, repeated, ran, unreported = map(int, re.fullmatch(COUNTS, lines[-2]).groups())  # type: ignore[union-attr]
    assert (jobs, done) == (61, 61)
    assert repeated <= ran + unreported
    assert all(line.isprintable() for line in lines)
    assert "| files | 60 |" in report.read_text()
    assert list((tmp_path / "tmp").iterdir()) == []
    assert_event_order(lines)


def assert_event_order(lines: Sequence[str]) -> None:
    """Assert the order of events: the enqueuing node is killed, the cluster recovers, and then the owner is killed."""
    expected = (
        r"· web-1, web-2, web-3 formed a cluster; web-\d is the elected leader",
        r"· web-1 enqueued 40 jobs",
        r"! killed web-1 after \d+ files",
        r"· starting web-4",
        r"· recovered in .* s: 3 members, all jobs replicated, the leader is (?P<owner>web-[234])",
        r"· (?P=owner) enqueued 20 jobs",
        r"· enqueued a delayed job, due in 4 s",
        r"! killed (?P=owner) after \d+ files",
        r"· starting web-5",
        r"· recovered in .* s: 3 members, all jobs replicated, the leader is web-[2345]",
    )
    events = "\n".join(line for line in lines if line.startswith(("·", "!")))
    assert re.fullmatch("\n".join(expected), events), events


@pytest.mark.release
def test_demo_displays_node_states_and_progress_in_a_terminal(tmp_path: Path) -> None:
    master_fd, terminal_fd = pty.openpty()
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "examples.demo", "--limit", "20"],
            cwd=PROJECT,
            env={**os.environ, "TMPDIR": str(tmp_path), "TERM": "xterm", "COLUMNS": "120", "LINES": "40"},
            stdin=subprocess.DEVNULL,
            stdout=terminal_fd,
            stderr=terminal_fd,
        )
    finally:
        os.close(terminal_fd)
    try:
        shown, deadline = b"", time.monotonic() + TIMEOUT_S
        while select.select([master_fd], [], [], max(0, deadline - time.monotonic()))[0]:
            try:
                data = os.read(master_fd, 65536)
            except OSError:  # on Linux, reading from a closed terminal raises an error
                break
            if not data:
                break
            shown += data
        assert process.wait(TIMEOUT_S) == 0, shown.decode(errors="replace")
    finally:
        process.kill()
        process.wait()
        os.close(master_fd)
    text = shown.decode()
    assert re.search(r"web-1 .*killed", text)
    assert re.search(r"web-\d .*owner", text)
    assert "20/20 files" in text
    assert "\x1b[?25l" in text  # the cursor is hidden while the cluster is shown
    assert text.rindex("\x1b[?25h") > text.rindex("\x1b[?25l")
    assert text.rstrip().endswith("lost=0 equal=yes nodes=3 killed=2")


# --- interruptions and failures ---------------------------------------------------------------------------------------


@pytest.mark.release
@pytest.mark.parametrize(
    ("number", "code", "output"),
    [(signal.SIGINT, 130, "demo: interrupted\n"), (signal.SIGTERM, 143, "demo: terminated\n")],
    ids=["ctrl-c", "sigterm"],
)
def test_signal_stops_all_children_and_removes_temporary_files(
    tmp_path: Path, number: signal.Signals, code: int, output: str
) -> None:
    with demo(tmp_path / "tmp") as running:
        until_sync(
            lambda: running.has_printed("· web-1 enqueued") or running.process.poll() is not None,
            "nothing was enqueued",
        )
        descendants = running.descendants()
        assert len(descendants) >= 3
        running.process.send_signal(number)
        ended, lines, errors = running.wait_for_exit()
        assert (ended, errors) == (code, output), lines
        assert not any(re.fullmatch(LAST_LINE, line) for line in lines)
        assert not any("Traceback" in line for line in lines)
        until_sync(lambda: all(map(is_gone, descendants)), "a child process is still running")
    assert list((tmp_path / "tmp").iterdir()) == []


@pytest.mark.release
def test_nodes_exit_when_the_demo_is_killed(tmp_path: Path) -> None:
    with demo(tmp_path / "tmp") as running:
        until_sync(
            lambda: running.has_printed("· web-1 enqueued") or running.process.poll() is not None,
            "nothing was enqueued",
        )
        descendants = running.descendants()
        assert len(descendants) >= 3
        running.process.kill()
        running.process.wait()
        until_sync(lambda: all(map(is_gone, descendants)), "a child process is still running")


@pytest.mark.release
def test_ctrl_c_stops_the_demo_while_it_computes_the_expected_results(tmp_path: Path) -> None:
    with demo(tmp_path / "tmp", "--limit", "200") as running:
        until_sync(
            lambda: running.has_printed("analyzing in a plain loop") or running.process.poll() is not None,
            "the plain loop never started",
        )
        running.process.send_signal(signal.SIGINT)
        code, _, errors = running.wait_for_exit()
    assert (code, errors) == (130, "demo: interrupted\n")
    assert list((tmp_path / "tmp").iterdir()) == []


def test_invalid_arguments_are_rejected_before_any_output(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for argv in (["--limit", "2"], ["--limit", "1801"], ["--report", str(tmp_path / "none" / "report.md")]):
        with pytest.raises(SystemExit) as stop:
            program.main(argv)
        assert stop.value.code == 2
        assert capsys.readouterr().out == ""


@pytest.mark.release
def test_demo_fails_if_its_results_differ_from_the_reference_results(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def count_one_extra_line(root: Path, paths: list[str], done: Callable[[], object]) -> object:
        counts = analyse_all(root, paths, done)
        counts[paths[1]]["lines"] += 1
        return counts

    monkeypatch.setattr(program, "analyse_all", count_one_extra_line)
    assert program.main(["--limit", "12"]) == 1
    lines = capsys.readouterr().out.splitlines()
    assert lines[-1] == "lost=0 equal=no nodes=3 killed=2"
    assert lines[-3].startswith("! 1 files have results that differ from the results computed without zhero: ")


# --- node processes ---------------------------------------------------------------------------------------------------


@pytest.mark.release
def test_node_process_runs_jobs_and_serves_a_client(tmp_path: Path) -> None:
    root = standard_library()
    paths = list_sources(root, 3)
    record = RunLogReader(tmp_path / "record")

    async def scenario() -> None:
        output: list[str] = []
        cluster = f"test-demo-{os.getpid()}"
        async with (
            asyncio.timeout(TIMEOUT_S),
            DemoNodes(tmp_path, tmp_path / "record", cluster, 2, output.append) as nodes,
        ):
            node = await nodes.start("web-1")
            endpoint = await node.endpoint
            jobs = await node.enqueue(root, paths)
            assert sorted(jobs.values()) == paths
            async with zhero.Client(cluster, endpoint, runtime_dir=nodes.runtime_dir) as client:
                results = {path: await client.result(job, TIMEOUT_S) for job, path in jobs.items()}
            assert results == analyse_all(root, paths, lambda: None)
            kill = await nodes.kill("web-1")
            assert (kill.node, nodes.running) == ("web-1", {})
        assert (output, nodes.problems) == ([], [])

    asyncio.run(scenario())
    assert sorted((entry.kind, entry.node, entry.detail) for entry in record.read() if entry.detail in paths) == sorted(
        (kind, "web-1", path) for kind in ("began", "ended") for path in paths
    )


@pytest.mark.release
def test_demo_reports_an_error_when_a_node_exits_unexpectedly(tmp_path: Path) -> None:
    async def scenario() -> None:
        output: list[str] = []
        cluster = f"test-demo-{os.getpid()}"
        async with (
            asyncio.timeout(TIMEOUT_S),
            DemoNodes(tmp_path, tmp_path / "record", cluster, 2, output.append) as nodes,
        ):
            node = await nodes.start("web-1")
            await node.endpoint
            os.kill(node.process.pid, signal.SIGKILL)
            with pytest.raises(ChildProcessError, match="node web-1 exited unexpectedly with exit code -9"):
                await node.enqueue(standard_library(), ["ast.py"])
            assert nodes.running == {}
            assert nodes.problems == ["node web-1 exited unexpectedly with exit code -9"]
            assert output == ["! node web-1 exited unexpectedly with exit code -9"]

    asyncio.run(scenario())


@pytest.mark.release
def test_node_exits_when_its_stdin_closes(tmp_path: Path) -> None:
    arguments = ("web-1", f"test-demo-{os.getpid()}", str(tmp_path / "runtime"), "1")
    (tmp_path / "runtime").mkdir(mode=0o700)
    process = subprocess.Popen(
        [sys.executable, "-m", "examples.demo.node", *arguments],
        cwd=PROJECT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert process.stdin is not None
        assert process.stdout is not None
        assert b'"ready"' in process.stdout.readline()
        process.stdin.close()
        assert process.wait(TIMEOUT_S) == 0
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()
