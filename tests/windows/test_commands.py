"""The command line, with output in the code page that Windows uses for pipes."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator

import pytest

import zhero
from tests.support.waiting import PATIENCE_S
from tests.windows.consoles import ROOT, console, running

pytestmark = pytest.mark.release

TEXT = "caf\xe9 \u6771\u4eac \U0001f600"


@zhero.task(name="refuse", retries=0)
def refuse(text: str) -> None:
    raise ValueError(text)


@pytest.fixture(autouse=True)
def code_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONIOENCODING", "cp1252")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("ZHERO_CLUSTER", "commands")


@pytest.fixture
def failed_job() -> Iterator[str]:
    with running(zhero.Node([refuse], data_dir="auto")):
        job = refuse.enqueue_sync(TEXT)
        with pytest.raises(zhero.JobFailed):
            job.result_sync(PATIENCE_S)
        yield job.id


def run(*arguments: str) -> bytes:
    command = [sys.executable, "-m", "zhero", *arguments]
    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PATIENCE_S, check=False)
    assert ran.returncode == 0, ran
    return ran.stdout


def test_commands_show_the_cluster(failed_job: str) -> None:
    assert b"commands" in run("status")
    for command in ("doctor", "members", "jobs", "queues", "limits", "schedules", "stats", "config"):
        run(command)
    for arguments in (["failed"], ["job", failed_job], ["search", failed_job], ["history"]):
        assert b"refuse" in run(*arguments), arguments
    assert rb"\u6771" in run("job", failed_job)


def test_json_keeps_characters_that_the_code_page_lacks(failed_job: str) -> None:
    assert json.dumps(TEXT) in json.dumps(json.loads(run("job", failed_job, "--json")))


def test_commands_change_jobs(failed_job: str) -> None:
    run("export", "jobs.jsonl")
    assert os.path.getsize("jobs.jsonl")
    run("pause", "refuse")
    run("retry", failed_job)
    assert b"1 job cancelled" in run("cancel", "--all", "refuse", "--yes")
    run("resume", "refuse")


@pytest.mark.usefixtures("failed_job")
def test_closed_pipe_is_no_error() -> None:
    command = [sys.executable, "-m", "zhero", "top", "--every", "0.1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as top:
        assert top.stdout is not None
        top.stdout.readline()
        top.stdout.close()
        assert top.wait(PATIENCE_S) == 0


@pytest.mark.usefixtures("failed_job")
@pytest.mark.parametrize(("command", "text"), [(["top"], "MEMBER"), (["ui", "--no-browser"], "http://")])
def test_ctrl_c_ends_a_command_normally(command: list[str], text: str) -> None:
    with console("-m", "zhero", *command) as program:
        program.wait_for(text)
        program.press("ctrl-c")
        assert program.process.wait(PATIENCE_S) == 0


@pytest.mark.skipif(sys.platform != "win32", reason="the demo runs on other systems")
def test_demo_names_what_windows_lacks() -> None:
    with console("-m", "examples.demo") as demo:
        assert demo.process.wait(PATIENCE_S) == 1
        assert "which Windows lacks" in demo.output


def test_printed_time_can_be_pasted(failed_job: str) -> None:
    printed = re.search(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d [^\r\n,(]+", run("job", failed_job).decode("cp1252"))
    assert printed is not None
    assert failed_job.encode() in run("history", "--since", printed[0].strip())


def test_times_that_windows_cannot_convert_are_accepted(failed_job: str) -> None:
    assert failed_job.encode() in run("history", "--since", "1970-01-01T00:00", "--until", "9999-01-01T00:00")


def test_chart_of_durations_needs_no_escapes(failed_job: str) -> None:
    output = run("durations")
    assert b"refuse" in output
    assert b"\\u" not in output


@pytest.mark.skipif(sys.platform != "win32", reason="only Windows has drives")
@pytest.mark.parametrize(("setting", "error"), [("data_dir", "DataDirInvalid"), ("runtime_dir", "RuntimeDirInvalid")])
def test_directory_on_a_missing_drive_is_named(setting: str, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = next(f"{letter}:\\jobs" for letter in "QRSTUVW" if not os.path.exists(f"{letter}:\\"))
    monkeypatch.setenv(f"ZHERO_{setting.upper()}", folder)
    with pytest.raises(getattr(zhero, error), match="jobs"):
        zhero.Node([refuse]).start()
    doctor = subprocess.run([sys.executable, "-m", "zhero", "doctor"], capture_output=True, timeout=PATIENCE_S)
    assert folder.encode() in doctor.stdout
    assert b"Traceback" not in doctor.stderr
