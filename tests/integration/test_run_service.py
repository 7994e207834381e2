"""`zhero run` as a service: its log, its duties as process 1, and its exit when the event loop is stuck."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

import zhero
from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment
from zhero._api.hosting.serving import STUCK_EXIT_CODE

pytestmark = pytest.mark.slow

RUN = (sys.executable, "-m", "zhero", "run")
NATIVE = ("--tasks", "jobs.py")
PID_NAMESPACE = ("unshare", "--pid", "--mount-proc", "--kill-child")


@contextlib.contextmanager
def running(folder, source, *command, **variables):
    """Run a command beside `jobs.py`, and yield its process and a function that returns its output."""
    (folder / "jobs.py").write_text(source)
    variables = environment(folder) | {"ZHERO_CLUSTER": "service"} | variables
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            command, cwd=folder, env=variables, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
        )
    with process:
        try:
            yield process, (folder / "log").read_text
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def at_start(body, options="", *, is_async=False):
    """Return the source of a task that runs once, when its node starts."""
    return (
        "import logging, os, re, signal, subprocess, time, zhero\n"
        f"@zhero.task(frequency='1h', run_on_start=True, {options})\n"
        f"{'async ' * is_async}def work() -> None:\n    {body}\n"
    )


# --- logging ----------------------------------------------------------------------------------------------------------

FAILING = "logging.getLogger('shop').info('hello'); raise OSError"
BASIC = "import logging; logging.basicConfig(format='APP %(message)s', level={})\n"
CELERY = """
import celery, logging
app = celery.Celery("shop", broker="zhero://")
app.conf.beat_schedule = {"work": {"task": "work", "schedule": 0.5}}

@app.task(name="work")
def work():
    logging.getLogger("shop").info("hello")
    raise OSError
"""
HANDLER_OF_ZHERO = """
import celery.signals, logging
@celery.signals.setup_logging.connect
def set_up(**_):
    logging.getLogger("zhero").addHandler(handler := logging.StreamHandler())
    handler.setFormatter(logging.Formatter("APP %(message)s"))
"""
LOGGING = {  # the configuration, the options, and the expected format and lines
    "none": ("", (), False, {"owner elected"}),
    "root handler": (BASIC.format("logging.INFO"), (), True, {"owner elected", "hello"}),
    "root level": (BASIC.format("logging.ERROR"), (), True, set()),
    "lower level": ("", ("--loglevel", "INFO"), False, {"owner elected", "hello"}),
    "higher level": (BASIC.format("logging.INFO"), ("--loglevel", "error"), True, set()),
    "celery": ("", (), False, {"owner elected", "hello"}),
    "celery with a root handler": (BASIC.format("logging.ERROR"), (), True, set()),
    "celery with a level": (BASIC.format("logging.ERROR"), ("-l", "info"), True, {"owner elected", "hello"}),
    "celery with a receiver": (HANDLER_OF_ZHERO, (), True, set()),
}


@pytest.mark.parametrize("name", variants(LOGGING, in_ci=["root handler"]))
def test_each_line_is_logged_once_as_the_application_has_configured(tmp_path, name):
    configuration, options, has_own_format, expected = LOGGING[name]
    source, command = (CELERY, ("--celery", "jobs:app")) if "celery" in name else (at_start(FAILING), NATIVE)
    with running(tmp_path, configuration + source, *RUN, *command, *options) as (process, log):
        until_sync(lambda: "job failed" in log())
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0
    failures = [line for line in log().splitlines() if "job failed" in line]
    assert len({line.partition("job failed")[2] for line in failures}) == len(failures)
    assert {line.startswith("APP ") for line in failures} == {has_own_format}
    assert {text for text in ("owner elected", "hello") if text in log().replace("'hello'", "")} == expected


# --- process 1 --------------------------------------------------------------------------------------------------------


def children_of(pid):
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_process_1_reaps_orphans_forwards_signals_and_leaves_exit_codes_to_jobs(tmp_path):
    if shutil.which("unshare") is None or subprocess.run([*PID_NAMESPACE, "true"], check=False).returncode:
        pytest.skip("no pid namespaces here")
    body = "print('code', subprocess.run('(cat fifo &); exit 3', shell=True).returncode, flush=True)"
    os.mkfifo(tmp_path / "fifo")
    with running(tmp_path, at_start(body), *PID_NAMESPACE, *RUN, *NATIVE) as (process, log):
        until_sync(lambda: "code 3" in log())
        (first,) = children_of(process.pid)
        assert len(children_of(first)) == 2  # the node and the orphan
        (tmp_path / "fifo").write_text("")
        until_sync(lambda: len(children_of(first)) == 1)
        os.kill(first, signal.SIGTERM)
        assert process.wait(TIMEOUT_S) == 0
    assert "draining" in log()


# --- a stuck event loop -----------------------------------------------------------------------------------------------

STUCK = {"ZHERO_STUCK_AFTER": "2"}
ENDLESS = "while True: time.sleep(0.1)"


@pytest.mark.release
@pytest.mark.parametrize("options", variants(["timeout=1", ""], in_ci=["timeout=1"]))
def test_process_exits_and_names_the_job_that_never_returns_to_the_loop(tmp_path, options):
    with running(tmp_path, at_start(ENDLESS, options, is_async=True), *RUN, *NATIVE, **STUCK) as (process, log):
        assert process.wait(TIMEOUT_S) == STUCK_EXIT_CODE
    assert log().splitlines()[-1].endswith("(work)")


@pytest.mark.release
def test_process_exits_if_a_job_keeps_the_gil_for_ever(tmp_path):
    source = at_start("re.match('(a+)+$', 'a' * 99 + 'b')")
    with running(tmp_path, source, *RUN, *NATIVE, **STUCK) as (process, log):
        assert process.wait(TIMEOUT_S + 2 * os.cpu_count()) == -signal.SIGVTALRM
    assert "in work" in log()


@pytest.mark.release
def test_job_that_ends_three_processes_is_poisoned(tmp_path):
    source = "import time, zhero\n@zhero.task(timeout=1)\nasync def work() -> None:\n    " + ENDLESS
    variables = STUCK | {"ZHERO_DATA_DIR": "auto", "ZHERO_CRASH_DELAY": "0.1"}
    for start in range(3):
        with running(tmp_path, source, *RUN, *NATIVE, **variables) as (process, log):
            if start == 0:
                until_sync(lambda: "owner elected" in log())
                # The job starts before it is synced, so it can block the loop before the reply has left.
                with zhero.Client("service", runtime_dir=tmp_path / "run") as client, suppress(zhero.NotReached):
                    client.enqueue_sync("work")
            assert process.wait(TIMEOUT_S) == STUCK_EXIT_CODE
    with running(tmp_path, source, *RUN, *NATIVE, **variables) as (process, log):
        until_sync(lambda: "Poisoned" in log())


@pytest.mark.release
@pytest.mark.parametrize("cause", ["long call", "debugger", "suspension"])
def test_process_survives_a_block_that_ends(tmp_path, cause):
    body = {
        "long call": "time.sleep(4)",
        "debugger": "breakpoint()",
        "suspension": "os.kill(os.getpid(), signal.SIGSTOP)",
    }[cause]
    source = at_start(
        f"{body}; print('resumed', flush=True)", "" if cause == "long call" else "timeout=1", is_async=True
    )
    with running(tmp_path, source, *RUN, *NATIVE, **STUCK) as (process, log):
        until_sync(lambda: "owner elected" in log())
        time.sleep(5)  # The block must outlast `stuck_after`.
        process.stdin.write(b"continue\n")
        process.stdin.flush()
        process.send_signal(signal.SIGCONT)
        until_sync(lambda: "resumed\n" in log())
        process.terminate()
        assert process.wait(TIMEOUT_S) == 0


@pytest.mark.release
def test_web_process_names_the_stuck_job_and_fails_its_liveness_probe(tmp_path):
    source = at_start(ENDLESS, is_async=True)
    source += "import zhero.web\nnode = zhero.Node([work])\nnode.start()\napp = zhero.web.wsgi(node)"
    port = free_port()
    command = (sys.executable, "-m", "gunicorn", "--bind", f"127.0.0.1:{port}", "jobs:app")
    with running(tmp_path, source, *command, **STUCK) as (_, log):
        until_sync(lambda: "(work): the event loop is stuck" in log() and 'jobs.py", line 4, in work' in log())
        with pytest.raises(urllib.error.HTTPError, match="503") as raised:
            urllib.request.urlopen(f"http://127.0.0.1:{port}/live", timeout=TIMEOUT_S)
        raised.value.close()
