"""Tests of `zhero doctor` against real nodes that are healthy, suspended, killed or in another cluster."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

import zhero
from zhero._cli.main import main
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.directory import Directory, NodeEntry, ensure_runtime_dir, runtime_dirs

pytestmark = pytest.mark.slow

PATIENCE_S = 30.0
CLUSTER = "doctor-test"

CHILD = """
import asyncio, json, sys, time

wall_ns, off_ns = time.time_ns, 1_000_000 * int(sys.argv[2])
time.time_ns = lambda: wall_ns() + off_ns  # before zhero reads the clock

import zhero

async def main():
    async with zhero.Node([], **json.loads(sys.argv[1])):
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)

asyncio.run(main())
"""

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "zhero.toml").write_text(f'cluster = "{CLUSTER}"\nprofile = "fast"\n')
    monkeypatch.chdir(tmp_path)


@contextmanager
def child(name: str, *, clock_off_ms: int = 0, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node in its own process, with its wall clock shifted by `clock_off_ms`. Kill it on exit."""
    command = [sys.executable, "-c", CHILD, json.dumps({"name": name, **options}), str(clock_off_ms)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        assert process.stdin is not None
        process.stdin.close()


def entry_of(name: str, cluster: str = CLUSTER) -> NodeEntry:
    """Wait for a node's entry in the runtime directory, and return it."""
    directory = Directory(ensure_runtime_dir(runtime_dirs()[0]), cluster)
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        for entry in directory.entries():
            if entry.name == name:
                return entry
        time.sleep(0.02)
    raise AssertionError(f"{name} has no entry in the runtime directory")


def doctor(capsys: Capture, *options: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Run `zhero doctor`. Return its exit code and its findings by subject."""
    code = main(["doctor", "--json", *options])
    findings = json.loads(capsys.readouterr().out)
    return code, {finding["what"]: finding for finding in findings["checks"]}


def doctor_until(capsys: Capture, check: str, text: str, *options: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Repeat `zhero doctor` until the finding about a subject contains the text, or fail after a timeout."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        code, findings = doctor(capsys, *options)
        if check in findings and text in findings[check]["found"]:
            return code, findings
        assert time.monotonic() < deadline, findings
        time.sleep(0.05)


def test_doctor_finds_nodes_through_the_runtime_directory_and_seeds(capsys: Capture) -> None:
    with child("one"), child("two"):
        seed = entry_of("one").endpoint
        code, findings = doctor_until(capsys, "cluster", "2 members", "--join", seed)
        assert code == 0
        assert findings[f"seed {seed}"]["level"] == "ok"
        for name in ("one", "two"):
            assert findings[f"node {name}"]["level"] == "ok"
            assert f"zhero {zhero.__version__}" in findings[f"node {name}"]["found"]
            assert "clock" in findings[f"node {name}"]["found"]
        assert main(["doctor"]) == 0
        assert "node two" in capsys.readouterr().out


@pytest.mark.release
def test_doctor_discovers_other_members_through_one_seed_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_SECRET", "one passphrase for all")
    with child("one"), child("two"):
        seed = entry_of("one").endpoint
        doctor_until(capsys, "cluster", "2 members")
        monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path / "elsewhere"))
        code, findings = doctor(capsys, "--join", seed)
        assert code == 0
        assert findings["node two"]["level"] == "ok"
        assert findings["cluster"]["found"].startswith("2 members")


@pytest.mark.release
def test_doctor_reports_a_problem_only_while_a_node_is_suspended(capsys: Capture) -> None:
    with child("one"), child("two") as stopped:
        entry_of("two")
        doctor_until(capsys, "cluster", "2 members")
        os.kill(stopped.pid, signal.SIGSTOP)
        try:
            code, findings = doctor(capsys)
        finally:
            os.kill(stopped.pid, signal.SIGCONT)
        assert code == 1
        assert findings["node two"]["level"] == "problem"
        assert "does not answer" in findings["node two"]["found"]
        code, findings = doctor_until(capsys, "cluster", "2 members")
        assert findings["node two"]["level"] == "ok"


@pytest.mark.release
def test_doctor_reports_and_removes_the_runtime_entry_of_a_killed_node(capsys: Capture) -> None:
    with child("one") as killed:
        entry_of("one")
        killed.kill()
        killed.wait()
        code, findings = doctor(capsys)
        assert (code, findings["entry one"]["level"]) == (0, "warning")
        assert main(["doctor", "--fix", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["fixed"] == ["one"]
        code, findings = doctor(capsys)
        assert code == 0
        assert "entry one" not in findings


@pytest.mark.parametrize(
    ("off_ms", "where"), [(30_000, "ahead"), pytest.param(-30_000, "behind", marks=pytest.mark.release)]
)
def test_doctor_warns_about_clock_skew_and_suggests_ntp(off_ms: int, where: str, capsys: Capture) -> None:
    with child("one"), child("two", clock_off_ms=off_ms):
        doctor_until(capsys, "cluster", "2 members")
        code, findings = doctor_until(capsys, "node two", where)
        assert code == 0  # Only a warning: jobs still run, but `run_at` may be early or late.
        assert findings["node two"]["level"] == "warning"
        assert "NTP" in findings["node two"]["advice"]
        assert findings["node one"]["level"] == "ok"


def test_doctor_reports_a_seed_of_another_cluster_as_a_problem(capsys: Capture) -> None:
    with child("outsider", cluster="another"):
        seed = entry_of("outsider", "another").endpoint
        code, findings = doctor(capsys, "--join", seed)
        assert code == 1
        assert "another cluster" in findings[f"seed {seed}"]["found"]
        assert CLUSTER in findings[f"seed {seed}"]["advice"]


@pytest.mark.release
def test_doctor_reports_no_problem_if_a_cluster_member_uses_the_configured_port(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    with child("one"):
        monkeypatch.setenv("ZHERO_BIND", entry_of("one").endpoint)
        code, findings = doctor_until(capsys, "cluster", "one member")
        assert code == 0
        assert findings["bind"]["found"].endswith("node one of this cluster")


@pytest.mark.release
def test_handshake_includes_the_current_time_of_the_node() -> None:
    async def ahead_ms() -> int:
        async with zhero.Node([], name="one"), zhero.Client() as client:
            return channel_of(client).welcome.now_ms - time.time_ns() // 1_000_000

    assert abs(asyncio.run(ahead_ms())) < PATIENCE_S * 1000


@pytest.mark.release
def test_doctor_reports_a_problem_when_nodes_have_different_member_lists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    """The two nodes share a cluster and a host, but each has its own runtime directory."""
    monkeypatch.setenv("ZHERO_SECRET", "one passphrase for both")
    folders = [str(tmp_path / name) for name in ("left", "right")]
    with child("one", runtime_dir=folders[0]), child("two", runtime_dir=folders[1]):
        seeds: list[str] = []
        for name, folder in zip(("one", "two"), folders, strict=True):
            monkeypatch.setenv("ZHERO_RUNTIME_DIR", folder)
            seeds.append(entry_of(name).endpoint)
        monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path / "third"))
        code, findings = doctor(capsys, "--join", seeds[0], "--join", seeds[1])
        assert code == 1
        assert findings["cluster"]["level"] == "problem"
        assert "one sees one; two sees two" in findings["cluster"]["found"]
