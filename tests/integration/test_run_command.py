"""Real `zhero run` and uWSGI processes across restarts and deleted releases."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

import zhero
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S

pytestmark = pytest.mark.slow

CLUSTER = "run-command"
RUN = (sys.executable, "-m", "zhero", "run", "--tasks", "jobs.py")
JOBS = """
import zhero

@zhero.task(executor="process", retries=0)
def where():
    return __file__
"""
FLASK = """
import flask, jobs, zhero.flask

app = flask.Flask("app")
zhero.flask.Zhero(app, tasks=jobs)
"""


@contextlib.contextmanager
def running(folder, *command, **variables):
    """Run a command in a folder that has jobs.py. Its log is beside the folder."""
    folder.mkdir(exist_ok=True)
    (folder / "jobs.py").write_text(JOBS)
    variables = os.environ | {"ZHERO_CLUSTER": CLUSTER} | variables
    with folder.with_suffix(".log").open("a") as log:
        process = subprocess.Popen(command, cwd=folder, env=variables, stderr=log, start_new_session=True)
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def connected():
    with contextlib.ExitStack() as stack:

        def connect():
            with contextlib.suppress(zhero.NotReached):
                return stack.enter_context(zhero.Client(CLUSTER))

        yield until_sync(connect)


def test_client_keeps_waiting_for_a_result_while_the_only_node_restarts(tmp_path):
    folder, command = tmp_path / "app", (*RUN, "--data-dir", "journal")
    with ThreadPoolExecutor() as pool, running(folder, *command, "--workers", "0") as old, connected() as client:
        result = pool.submit(client.enqueue_sync("where").result_sync, TIMEOUT_S)
        old.terminate()
        old.wait(TIMEOUT_S)
        assert not wait([result], timeout=1).done
        with running(folder, *command):
            assert result.result() == str(folder / "jobs.py")


@pytest.mark.release
def test_job_runs_on_another_node_if_the_first_nodes_source_files_are_deleted(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    log = old.with_suffix(".log")
    with running(old, *RUN), connected() as client:
        shutil.rmtree(old)
        jobs = [client.enqueue_sync("where") for _ in range(2)]
        until_sync(lambda: "! cannot start process jobs" in log.read_text())
        with running(new, *RUN):
            assert [job.result_sync(TIMEOUT_S) for job in jobs] == [str(new / "jobs.py")] * 2
            assert client.enqueue_sync("where").result_sync(TIMEOUT_S) == str(new / "jobs.py")
    assert log.read_text().count("! cannot start process jobs") == 1


@pytest.mark.release
def test_job_can_run_in_a_child_process_under_the_uwsgi_web_server(tmp_path):
    uwsgi = Path(sys.executable).with_name("uwsgi")
    if not uwsgi.exists():
        pytest.skip("uWSGI is not installed")
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "web.py").write_text(FLASK)
    options = "--http-socket 127.0.0.1:0 --master --enable-threads --lazy-apps --module web:app"
    with running(tmp_path / "app", uwsgi, *options.split()), connected() as client:
        assert Path(client.enqueue_sync("where").result_sync(TIMEOUT_S)).name == "jobs.py"


@pytest.mark.release
@pytest.mark.parametrize(("options", "has_journal"), [((), False), (("--data-dir", "auto"), True)])
def test_node_under_pytest_writes_a_journal_only_if_asked_to(tmp_path, monkeypatch, options, has_journal):
    monkeypatch.delenv("ZHERO_DATA_DIR")
    with running(tmp_path / "app", *RUN, *options, PYTEST_VERSION=pytest.__version__), connected() as client:
        client.enqueue_sync("where", run_in=3600)
        assert any(tmp_path.rglob(".zhero")) is has_journal
