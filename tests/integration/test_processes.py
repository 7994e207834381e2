"""Jobs in child processes: children can be killed, may crash, and never outlive their node."""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import pytest

from tests.support.processes import is_gone
from tests.support.seeds import variants
from tests.support.waiting import until, until_sync
from zhero._model.codec.values import decode, encode
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.values import Disposition, Header, Run, RunReport, Status
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.handlers import Handler, TaskSource

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="child processes are POSIX only")

TIMEOUT_S = 30.0

MODULE = """
import asyncio, os, re, signal, subprocess, sys, time
from pathlib import Path

import zhero
from zhero import current


def pid():
    return os.getpid()


def echo(**params):
    return params


async def echo_later(**params):
    await asyncio.sleep(0)
    return params


def about():
    here = current()
    return [here.job_id, here.task, here.node, here.token, here.tries, here.number, here.enqueued_at_ms]


def surroundings():
    return [os.getcwd(), sys.path, os.environ.get("PYTHONPATH"), __name__]


def fails():
    raise ValueError("in the child")


def retries():
    raise zhero.Retry("soon", run_in=2)


def snoozes():
    raise zhero.Snooze(run_in=3)


def discards():
    raise zhero.Discard("never")


def exits_kindly():
    raise SystemExit(4)


def unsendable():
    return object()


def large():
    return "x" * 17_000_000


def exits():
    os._exit(3)


def dies_before_what_it_forked(file):
    if not os.fork():
        for _ in range(6000):
            if Path(file).exists():
                break
            time.sleep(0.01)
    os._exit(3)


def segfaults():
    os.kill(os.getpid(), signal.SIGSEGV)


def hangs_up():
    os.closerange(3, 100)


def sleeps(file):
    part = Path(file + ".part")
    part.write_text(str(os.getpid()))
    part.rename(file)
    time.sleep(1000)


def holds_the_interpreters_lock(file):
    part = Path(file + ".part")
    part.write_text(str(os.getpid()))
    part.rename(file)
    re.match("(a+)+$", "a" * 100 + "b")


def starts_another(file):
    other = subprocess.Popen(["sleep", "1000"])
    part = Path(file + ".part")
    part.write_text(str(other.pid))
    part.rename(file)
    time.sleep(1000)


def interrupts_itself():
    os.kill(os.getpid(), signal.SIGINT)
    os.kill(os.getpid(), signal.SIGTERM)
    return "still here"


def signals_of_a_child():
    code = "import signal; print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)"
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout.strip()


class Task:
    name = "renamed"

    def __zhero_call__(self, params, api):
        return ["called", params, api]


class Outer:
    class Inner(Task):
        pass


bound_elsewhere = Task()
"""


@pytest.fixture
def module(tmp_path: Path) -> Path:
    file = tmp_path / "jobs_of_a_test.py"
    file.write_text(MODULE)
    return file


class Harness:
    """An executor whose tasks are the functions of a file, and a record of its reports. Use it with `async with`."""

    def __init__(self, file: Path, *, workers: int = 2, timeout_ms: int | None = None, retries: int = 0) -> None:
        self.finished_jobs: dict[int, RunReport] = {}
        self.started: list[int] = []
        self._handlers: dict[str, Handler] = {}
        self._file = file
        self._timeout_ms = timeout_ms
        self._retries = retries
        self._run_count = 0
        self.executor = Executor(
            {"": workers},
            self._handlers,
            lambda: asyncio.get_running_loop().call_soon(self._take) and None,
            node="the node",
            rng=random.Random(1),
            logger=logging.getLogger("zhero.test"),
        )

    def _take(self) -> None:
        self.started += self.executor.reports.take_started()
        for finished in self.executor.reports.take_finished():
            assert finished.job not in self.finished_jobs, "reported twice"
            self.finished_jobs[finished.job] = finished

    def submit(self, attribute: str, source: TaskSource | None = None, **params: Any) -> JobId:
        self._run_count += 1
        source = source or TaskSource(None, str(self._file), attribute, attribute)
        backoff = Backoff(first_ms=100, jitter=0)

        def never(params: dict[str, Any]) -> None:
            raise AssertionError("called in the node")

        self._handlers[source.name] = Handler(
            source.name, "process", never, self._timeout_ms, self._retries, backoff, source
        )
        run = Run(JobId(2**100 + self._run_count), Header(source.name), encode(params, "params"), 2, 1, 7, 5, 9)
        self.executor.submit([run])
        return run.job

    async def wait_finished(self, job: JobId) -> RunReport:
        await until(lambda: job in self.finished_jobs)
        return self.finished_jobs[job]

    async def run(self, attribute: str, source: TaskSource | None = None, **params: Any) -> RunReport:
        return await self.wait_finished(self.submit(attribute, source, **params))

    async def result(self, attribute: str, source: TaskSource | None = None, **params: Any) -> Any:
        finished = await self.run(attribute, source, **params)
        assert finished.disposition is Disposition.DONE, finished
        return decode(finished.outcome.result)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.executor.close()


def children() -> list[str]:
    """Return the ids of this process's unreaped children, or nothing if the system does not list them."""
    return sorted(pid for item in Path("/proc/self/task").glob("*/children") for pid in item.read_text().split())


def test_function_runs_in_a_reused_child_process(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module) as harness:
            first, second = await harness.result("pid"), await harness.result("pid")
            assert first == second != os.getpid()
            assert await harness.result("echo", a=(1, 2), b={"x": b"y"}) == {"a": (1, 2), "b": {"x": b"y"}}
            assert await harness.result("echo_later", a=1) == {"a": 1}
            assert await harness.result("echo", a="x" * 900_000) == {"a": "x" * 900_000}

    asyncio.run(scenario())


def test_job_does_not_begin_if_its_node_begins_to_stop_while_the_child_starts(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module) as harness:
            job = harness.submit("pid")
            harness.executor.runner.may_start = lambda header, has_steps: job not in harness.executor.active
            report = await harness.wait_finished(job)
            assert (report.disposition, report.outcome.status) == (Disposition.SNOOZE, Status.SKIPPED)
            assert harness.started == []

    asyncio.run(scenario())


@pytest.mark.parametrize("deleted", variants(["task", "interpreter"], in_ci=["task"]))
def test_job_is_postponed_if_its_task_file_or_the_interpreter_was_deleted(
    module: Path, deleted: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    interpreter = module.with_name("python")
    interpreter.symlink_to(sys.executable)
    monkeypatch.setattr(sys, "executable", str(interpreter))
    file = module if deleted == "task" else interpreter

    async def scenario() -> None:
        async with Harness(module) as harness:
            file.unlink()
            assert [(await harness.run("pid")).disposition for _ in range(2)] == [Disposition.SNOOZE] * 2

    asyncio.run(scenario())
    assert caplog.text.count(f"{file} has been deleted") == 1


def test_current_job_is_available_in_a_child_process(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module) as harness:
            job = harness.submit("about")
            seen = decode((await harness.wait_finished(job)).outcome.result)
            assert seen == [format_job_id(job), "about", None, (7, 2), 1, 9, 5]

    asyncio.run(scenario())


def test_child_inherits_directory_sys_path_and_environment(
    module: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", "as it was")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")

    async def scenario() -> None:
        source = TaskSource("jobs_of_a_test", None, "surroundings", "surroundings")
        async with Harness(module) as harness:
            directory, path, python_path, name = await harness.result("surroundings", source)
            assert directory == str(tmp_path / "elsewhere")
            assert path == sys.path
            assert (python_path, name) == ("as it was", "jobs_of_a_test")

    asyncio.run(scenario())


def test_child_process_can_call_task_objects_and_task_classes(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=1) as harness:
            for attribute in ("bound_elsewhere", "Task", "Outer.Inner", "name_that_was_rebound"):
                source = TaskSource(None, str(module), attribute, "renamed")
                assert await harness.result("", source, x=1) == ["called", {"x": 1}, None]

    asyncio.run(scenario())


def test_task_that_child_cannot_import_fails_with_reason(module: Path, tmp_path: Path) -> None:
    broken = tmp_path / "broken.py"
    broken.write_text("import nothing_of_that_name\n")

    async def scenario() -> None:
        async with Harness(module, workers=1, retries=5) as harness:
            missing = await harness.run("no.such.thing")
            unimportable = await harness.run("", TaskSource("broken", str(broken), "it", "it"))
            nowhere = await harness.run("", TaskSource("__main__", None, "it", "it"))
            assert (missing.disposition, nowhere.disposition) == (Disposition.DEAD, Disposition.DEAD)
            assert missing.outcome.failure is not None
            assert missing.outcome.failure.kind == "TaskNotFound"
            assert unimportable.outcome.failure is not None
            assert "nothing_of_that_name" in unimportable.outcome.failure.traceback
            assert nowhere.outcome.failure is not None
            assert "move it to a module" in nowhere.outcome.failure.message
            assert await harness.result("echo") == {}

    asyncio.run(scenario())


def test_main_module_is_imported_without_running_it(tmp_path: Path) -> None:
    main = tmp_path / "program.py"
    main.write_text(
        "from dataclasses import dataclass\n@dataclass\nclass Point:\n    x: int\n"
        "def it():\n    return [__name__, Point(1).x]\n"
        "if __name__ == '__main__':\n    raise SystemExit('the program was run')\n"
    )

    async def scenario() -> None:
        async with Harness(main) as harness:
            assert await harness.result("it", TaskSource("__main__", str(main), "it", "it")) == ["__mp_main__", 1]

    asyncio.run(scenario())


def test_child_is_replaced_after_a_code_reload(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module) as harness:
            assert await harness.result("echo") == {}
            module.write_text("def echo():\n    return 'new code'\n")
            harness.executor.restart_children()
            assert await harness.result("echo") == "new code"

    asyncio.run(scenario())


def test_exceptions_in_a_child_are_reported(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=1, retries=1) as harness:
            names = ("fails", "retries", "snoozes", "discards", "exits_kindly", "unsendable", "large")
            ended = {name: await harness.run(name) for name in names}
            assert [(item.disposition, item.delay_ms) for item in ended.values()] == [
                (Disposition.RETRY, 100),
                (Disposition.RETRY, 2000),
                (Disposition.SNOOZE, 3000),
                (Disposition.DEAD, 0),
                (Disposition.RETRY, 100),
                (Disposition.DONE, 0),
                (Disposition.DONE, 0),
            ]
            assert [getattr(ended[name].outcome.failure, "kind", "") for name in ("unsendable", "large")] == [
                "ParamsInvalid",
                "ResultTooLarge",
            ]
            failure = ended["fails"].outcome.failure
            assert failure is not None
            assert (failure.kind, failure.message) == ("ValueError", "in the child")
            assert str(module) in failure.traceback
            assert "child.py" not in failure.traceback
            assert ended["discards"].outcome.status is Status.DISCARDED

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("function", "expected_message"), [("exits", "exit code 3"), ("segfaults", "SIGSEGV"), ("hangs_up", "exit code 1")]
)
def test_crashed_child_fails_only_its_own_job(module: Path, function: str, expected_message: str) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=2, retries=1) as harness:
            before = await harness.result("pid")
            finished = await harness.run(function)
            assert (finished.disposition, finished.outcome.status) == (Disposition.RETRY, Status.CRASHED)
            assert finished.outcome.failure is not None
            assert expected_message in finished.outcome.failure.message
            assert await harness.result("pid") != before
            assert is_gone(before)

    asyncio.run(scenario())


def test_child_crash_is_detected_although_a_process_it_forked_is_still_alive(module: Path, tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=1) as harness:
            finished = await harness.run("dies_before_what_it_forked", file=str(tmp_path / "end"))
            assert finished.outcome.status is Status.CRASHED

    try:
        asyncio.run(scenario())
    finally:
        (tmp_path / "end").touch()


def test_dead_idle_child_is_replaced(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=1) as harness:
            before = await harness.result("pid")
            os.kill(before, signal.SIGKILL)
            await until(lambda: is_gone(before))
            assert await harness.result("pid") != before

    asyncio.run(scenario())


async def pid_in(file: Path) -> int:
    await until(file.exists)
    return int(file.read_text())


@pytest.mark.parametrize("how", ["timeout", "cancel", "close"])
def test_stopping_a_job_kills_the_job_process_and_all_subprocesses(module: Path, tmp_path: Path, how: str) -> None:
    async def scenario() -> None:
        pids: list[int] = []
        async with Harness(module, workers=2, timeout_ms=6000 if how == "timeout" else None) as harness:
            await asyncio.gather(harness.run("pid"), harness.run("pid"))
            files = tmp_path / "one", tmp_path / "two"
            jobs = [harness.submit("sleeps", file=str(files[0])), harness.submit("starts_another", file=str(files[1]))]
            pids += [await pid_in(file) for file in files]
            if how == "cancel":
                assert all(harness.executor.cancel(job) for job in jobs)
            if how != "close":
                expected = Status.TIMED_OUT if how == "timeout" else Status.CANCELLED
                assert [(await harness.wait_finished(job)).outcome.status for job in jobs] == [expected] * 2
                assert (await harness.run("pid")).disposition is Disposition.DONE
        await until(lambda: all(is_gone(pid) for pid in pids))

    asyncio.run(scenario())


@pytest.mark.parametrize("then", variants(["cancel", "close"], in_ci=["cancel"]))
def test_job_that_is_stopped_during_startup_leaves_no_child_process(
    module: Path, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    begun, may_go_on = threading.Event(), threading.Event()
    before = children()  # multiprocessing keeps its resource tracker once it has been used
    popen = subprocess.Popen

    def slow_popen(*args: Any, **options: Any) -> subprocess.Popen[bytes]:
        process: subprocess.Popen[bytes] = popen(*args, **options)
        begun.set()
        assert may_go_on.wait(TIMEOUT_S)
        return process

    monkeypatch.setattr(subprocess, "Popen", slow_popen)

    async def scenario() -> None:
        async with Harness(module, workers=2) as harness:
            job = harness.submit("pid")
            await until(begun.is_set)
            if then == "cancel":
                assert harness.executor.cancel(job)
                assert (await harness.wait_finished(job)).disposition is Disposition.CANCELLED
                assert children() != before or not Path("/proc").exists()
                may_go_on.set()
                pid = await harness.result("pid")
                for server in set(children()) - set(before):
                    assert Path(f"/proc/{server}/task/{server}/children").read_text().split() == [str(pid)]
            asyncio.get_running_loop().call_later(0.01, may_go_on.set)

    asyncio.run(scenario())


def test_number_of_child_processes_never_exceeds_the_worker_count(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=2) as harness:
            jobs = [harness.submit("pid") for _ in range(20)]
            pids = {decode((await harness.wait_finished(job)).outcome.result) for job in jobs}
            assert len(pids) <= 2

    asyncio.run(scenario())


def test_child_process_ignores_stop_signals_but_its_own_subprocesses_do_not(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module) as harness:
            assert await harness.result("interrupts_itself") == "still here"
            assert await harness.result("signals_of_a_child") == "True"

    asyncio.run(scenario())


@pytest.mark.release
def test_creating_process_pools_repeatedly_leaks_no_threads_or_descriptors(module: Path) -> None:
    async def scenario() -> None:
        async with Harness(module, workers=1) as harness:
            assert (await harness.run("pid")).disposition is Disposition.DONE

    asyncio.run(scenario())
    listed = Path("/dev/fd")
    descriptors, threads = len(os.listdir(listed)) if listed.exists() else 0, threading.active_count()
    for _ in range(5):
        asyncio.run(scenario())
    # A thread that is still ending can be part of either count.
    until_sync(lambda: threading.active_count() <= threads, "a thread has leaked")
    if descriptors:
        until_sync(lambda: len(os.listdir(listed)) <= descriptors, "a descriptor has leaked")


# --- the parent dies ----------------------------------------------------------------------------------------------

PARENT = """
import asyncio, logging, random, sys
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Header, Run
from zhero._runtime.executor.backoff import Backoff
from zhero._runtime.executor.executor import Executor
from zhero._runtime.executor.handlers import Handler, TaskSource

async def main(module, function, *files):
    source = TaskSource(None, module, function, "task")
    handlers = {"task": Handler("task", "process", print, None, 0, Backoff(), source)}
    executor = Executor({"": 2}, handlers, lambda: None, node=None, rng=random.Random(), logger=logging.getLogger())
    runs = [encode({"file": file}, "params") for file in files]
    executor.submit([Run(JobId(n), Header("task"), params, 1, 1, 0, 0) for n, params in enumerate(runs)])
    await asyncio.sleep(1000)

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def parent(module: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[subprocess.Popen[bytes]]:
    """A process whose two children run the requested function, each writing its process id to a file."""
    files = [str(tmp_path / "one"), str(tmp_path / "two")]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", PARENT, str(module), request.param, *files]
    with subprocess.Popen(command, env=environment) as process:
        yield process
        process.kill()


@pytest.mark.parametrize("parent", ["sleeps", "holds_the_interpreters_lock"], indirect=True)
def test_children_exit_when_the_node_is_killed(parent: subprocess.Popen[bytes], tmp_path: Path) -> None:
    pids = [asyncio.run(pid_in(tmp_path / name)) for name in ("one", "two")]
    try:
        assert not any(is_gone(pid) for pid in pids)
        parent.kill()
        parent.wait()
        deadline = time.monotonic() + TIMEOUT_S
        while not all(is_gone(pid) for pid in pids):
            assert time.monotonic() < deadline, "children outlive the node"
            time.sleep(0.01)
    finally:
        for pid in pids:
            if not is_gone(pid):
                os.kill(pid, signal.SIGKILL)
