"""Tests of the checks of `zhero doctor`, and of its probes of the local host."""

from __future__ import annotations

import json
import os
import re
import socket
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from zhero.cli import checks
from zhero.cli.checks import (
    Finding,
    JournalDisk,
    LocalEntry,
    NodeProbe,
    Observations,
    RuntimeDirState,
    SeedState,
    SetupState,
    evaluate,
    stale_entries,
    worst_level,
)
from zhero.cli.main import main
from zhero.cli.probes import inspect_journal_disk
from zhero.cluster.directory import Directory, NodeEntry, runtime_dir
from zhero.core.schema.values import NodeId
from zhero.settings.resolve import resolve

ROOT = Path(__file__).parents[3]
VERSIONS = {"python": "3.11.7", "zhero": "0.1.0", "pyzmq": "26.0.0", "libzmq": "4.3.5", "msgpack": "1.2.4"}
ONE, TWO = "tcp://127.0.0.1:7040", "tcp://127.0.0.1:7050"
FAR = "tcp://10.0.0.7:7040"
MEMBERS = {"1": "web-1", "2": "web-2"}
WEB_1 = NodeProbe(node="1", name="web-1", version="0.1.0", ahead_ms=0, uncertainty_ms=2, members=MEMBERS)
WEB_2 = replace(WEB_1, node="2", name="web-2")
REFUSED = NodeProbe("refuses connections: nothing is listening there", refused=True)

Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "zhero.toml").write_text('cluster = "garden"\n')
    monkeypatch.chdir(tmp_path)
    return tmp_path


def found(descriptors: int | None = 4096, versions: dict[str, str] | None = None, **given: Any) -> Observations:
    """Return the observations of a healthy setup, with the given changes."""
    settings = given.pop("settings", {})
    chosen = resolve(**settings)
    site = SetupState(chosen, chosen.as_cluster(), (RuntimeDirState("/run/zhero", True),))
    return Observations(versions or VERSIONS, descriptors, replace(site, **given))


def line(what: str, of: Observations) -> Finding:
    """Return the only finding about the given subject."""
    (finding,) = [it for it in evaluate(of) if it.what == what]
    return finding


def entry(name: str, endpoint: str = ONE, *, pid: int = 42, boot: int = 1) -> NodeEntry:
    return NodeEntry(NodeId(name.encode().ljust(16)), boot, name, endpoint, pid, "0.1.0", boot)


# --- checks -----------------------------------------------------------------------------------------------------------


def test_healthy_setup_has_only_ok_findings() -> None:
    shown = (LocalEntry(entry("web-1"), ONE, True), LocalEntry(entry("web-2", TWO), TWO, True))
    findings = evaluate(found(shown=shown, answers={ONE: WEB_1, TWO: WEB_2}))
    assert {(it.level, it.advice) for it in findings} == {("ok", "")}
    assert [it.what for it in findings] == [
        *("versions", "settings", "descriptors", "runtime directory", "bind"),
        *("node web-1", "node web-2", "cluster"),
    ]
    assert line("cluster", found(answers={ONE: WEB_1})).found == "2 members, and all responding nodes agree"


def test_readable_secret_file_is_a_warning() -> None:
    it = line("secret", found(secret_warning="secret_file s can be read by others (mode 644)"))
    assert (it.level, "chmod 600" in it.advice) == ("warning", True)


def test_overall_level_is_the_most_severe() -> None:
    fine, odd, bad = (Finding("x", level, "") for level in ("ok", "warning", "problem"))
    assert [worst_level(of) for of in ([], [fine], [fine, odd], [odd, bad, fine])] == ["ok", "ok", "warning", "problem"]


def test_minimum_versions_match_pyproject() -> None:
    asked = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = {"python": asked["requires-python"], **dict(re.split(">=|,", it)[:2] for it in asked["dependencies"])}
    for name, text in wanted.items():
        assert checks.MIN_VERSIONS[name] == tuple(map(int, re.findall(r"\d+", text)))


@pytest.mark.parametrize(
    ("name", "version", "level"),
    [
        ("pyzmq", "25.9.9", "problem"),
        ("pyzmq", "27.0.0b1", "ok"),
        ("libzmq", "4.2.5", "problem"),
        ("msgpack", "1.2.3", "problem"),
        ("msgpack", "1.10", "ok"),
        ("python", "3.13.0rc1", "ok"),
    ],
)
def test_outdated_library_is_a_problem(name: str, version: str, level: str) -> None:
    told = line("versions", found(versions={**VERSIONS, name: version}))
    assert told.level == level
    assert (name in told.advice) is (level != "ok")


def test_invalid_settings_skip_dependent_checks() -> None:
    findings = evaluate(Observations(VERSIONS, 4096, "workers = 'x' (ZHERO_WORKERS): must be a whole number"))
    assert [(it.what, it.level) for it in findings] == [
        ("versions", "ok"),
        ("settings", "problem"),
        ("descriptors", "ok"),
    ]
    assert "ZHERO_WORKERS" in findings[1].found


def test_settings_are_listed_with_their_origins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "2")
    told = line("settings", found()).found
    assert told.startswith("cluster garden; non-default settings: ")
    assert "workers (ZHERO_WORKERS)" in told
    assert "zhero.toml" in told


@pytest.mark.parametrize(
    ("limit", "members", "level"),
    [(None, 500, "ok"), (1024, 2, "ok"), (256, 2, "warning"), (64, 2, "problem"), (1024, 100, "warning")],
)
def test_descriptor_limit_is_checked_against_cluster_size(limit: int | None, members: int, level: str) -> None:
    many = replace(WEB_1, members={str(number): f"web-{number}" for number in range(members)})
    told = line("descriptors", found(limit, answers={ONE: many}))
    assert told.level == level
    assert ("ulimit -n" in told.advice) is (level != "ok")


def test_unusable_runtime_directory_is_reported() -> None:
    good, bad = (
        RuntimeDirState("/run/zhero", True),
        RuntimeDirState("/tmp/zhero-7", True, "open to others: chmod 700 it"),
    )
    for places, level in (((bad,), "problem"), ((good, bad), "warning"), ((good, good), "ok")):
        told = line("runtime directory", found(places=places))
        assert told.level == level
        assert (told.found == bad.error) is (level != "ok")
    assert line("runtime directory", found(places=(RuntimeDirState("/run/zhero", False),) * 2)).level == "ok"


@pytest.mark.parametrize(("free_mib", "level"), [(5, "problem"), (100, "warning"), (10_000, "ok")])
def test_low_disk_space_is_reported(free_mib: int, level: str) -> None:
    told = line("journals", found(journals=JournalDisk("/srv/.zhero/garden", free_mib * 1024 * 1024)))
    assert told.level == level
    assert f"{free_mib:,} MiB" in told.found
    assert ("free some space" in told.advice) is (level != "ok")


def test_journal_check_uses_the_data_directory(project: Path) -> None:
    assert inspect_journal_disk(resolve()) is None
    (project / ".zhero" / "garden").mkdir(parents=True)
    there = inspect_journal_disk(resolve())
    assert there is not None
    assert there.path == str(project / ".zhero" / "garden")
    (project / "own").mkdir()
    own = inspect_journal_disk(resolve(data_dir=project / "own"))
    assert own is not None
    assert own.path == str(project / "own")


def test_stale_entry_is_reported_once_as_a_warning() -> None:
    shown = LocalEntry(entry("web-9"), ONE, is_running=False)
    gone = found(shown=(shown,), answers={ONE: REFUSED})
    assert isinstance(gone.setup, SetupState)
    assert stale_entries(gone.setup) == [shown]
    told = line("entry web-9", gone)
    assert (told.level, told.advice) == ("warning", "zhero doctor --fix removes it")
    assert "42" in told.found
    assert [it for it in evaluate(gone) if it.what == "node web-9"] == []


@pytest.mark.parametrize(
    ("runs", "answers"),
    [
        (True, {ONE: REFUSED}),  # The node may be about to listen.
        (False, {ONE: WEB_1}),  # The process is in another namespace.
        (False, {}),  # The endpoint was not probed.
    ],
)
def test_entry_of_a_possibly_live_node_is_not_stale(runs: bool, answers: dict[str, NodeProbe]) -> None:
    of = found(shown=(LocalEntry(entry("web-9"), ONE, runs),), answers=answers)
    assert isinstance(of.setup, SetupState)
    assert stale_entries(of.setup) == []


def test_invalid_runtime_file_is_a_warning() -> None:
    told = line("runtime file", found(unreadable=("/run/zhero/garden/x.json",)))
    assert told.level == "warning"
    assert "x.json" in told.found


def test_busy_port_is_a_problem_unless_a_member_uses_it() -> None:
    taken = found(settings={"bind": ONE}, bind_error=f"{ONE}: Address already in use")
    assert line("bind", taken).level == "problem"
    assert isinstance(taken.setup, SetupState)
    for runs, level in ((True, "ok"), (False, "problem")):
        shown = (LocalEntry(entry("web-1"), ONE, runs),)
        told = line("bind", replace(taken, setup=replace(taken.setup, entries=shown, results={ONE: REFUSED})))
        assert told.level == level
        assert ("web-1" in told.found) is runs
    assert line("bind", found(settings={"bind": ONE})).found == f"{ONE} is free"


@pytest.mark.parametrize(
    ("settings", "far", "level"),
    [
        ({}, True, "problem"),
        ({}, False, "ok"),
        ({"advertise": "tcp://203.0.113.5:0", "insecure": True}, True, "ok"),
        ({"bind": "tcp://0.0.0.0:0", "insecure": True}, True, "ok"),
    ],
)
def test_loopback_bind_with_remote_seed_is_a_problem(settings: dict[str, Any], far: bool, level: str) -> None:
    assert line("bind", found(settings=settings, seeds=(SeedState(FAR, (FAR,), far),))).level == level


@pytest.mark.parametrize(
    ("seed", "answers", "level", "word"),
    [
        (SeedState(ONE, (ONE,)), {ONE: WEB_1}, "ok", "responds"),
        (SeedState(ONE, (ONE,)), {ONE: REFUSED}, "problem", "refuses connections"),
        (SeedState(ONE, (ONE,)), {ONE: NodeProbe("belongs to another cluster")}, "problem", "another cluster"),
        (SeedState("tcp://web:7040", error="Name or service not known"), {}, "problem", "cannot be resolved"),
        (SeedState("tcp://web:7040", (ONE, TWO)), {ONE: WEB_1, TWO: WEB_2}, "ok", "all 2 addresses"),
        (SeedState("tcp://web:7040", (ONE, TWO)), {ONE: WEB_1, TWO: REFUSED}, "warning", f"{TWO} refuses"),
        (SeedState("tcp://web:7040", (ONE, TWO)), {ONE: REFUSED, TWO: REFUSED}, "problem", f"{TWO} refuses"),
        (SeedState("tcp://web:7040"), {}, "problem", "no address"),
    ],
)
def test_seed_level_depends_on_which_addresses_respond(
    seed: SeedState, answers: dict[str, NodeProbe], level: str, word: str
) -> None:
    told = line(f"seed {seed.name}", found(seeds=(seed,), answers=answers))
    assert told.level == level
    assert word in told.found
    assert bool(told.advice) is (level != "ok")


def test_seed_advice_distinguishes_refusal_from_timeout() -> None:
    for answer, word in ((REFUSED, "start a node"), (NodeProbe("does not answer"), "cluster garden")):
        assert word in line(f"seed {ONE}", found(seeds=(SeedState(ONE, (ONE,)),), answers={ONE: answer})).advice


@pytest.mark.parametrize(
    ("changes", "level", "words"),
    [
        ({"version": "0.2.0"}, "warning", ["zhero 0.2.0", "zhero 0.1.0"]),
        ({"ahead_ms": 900}, "ok", ["900 ms ahead", "+/- 2 ms"]),
        ({"ahead_ms": -1_500}, "warning", ["1500 ms behind", "NTP"]),
        ({"ahead_ms": -1_500, "within_ms": 600}, "ok", ["1500 ms behind"]),
        ({"ahead_ms": 3_600_000}, "problem", ["3600000 ms ahead"]),
        ({"ahead_ms": 1, "within_ms": 2}, "ok", ["its clock is in sync"]),
        ({"ahead_ms": None}, "ok", []),
        ({"members": None}, "problem", ["does not report its member list"]),
    ],
)
def test_responding_node_is_checked_for_version_and_clock(
    changes: dict[str, Any], level: str, words: list[str]
) -> None:
    told = line("node web-1", found(answers={ONE: replace(WEB_1, **changes)}))
    assert told.level == level
    for word in words:
        assert word in f"{told.found} {told.advice}"


def test_node_that_reports_no_time_gets_no_clock_finding() -> None:
    assert "clock" not in line("node web-1", found(answers={ONE: replace(WEB_1, ahead_ms=None)})).found


def test_node_with_two_endpoints_is_reported_once() -> None:
    of = found(seeds=(SeedState(TWO, (TWO,)),), answers={ONE: WEB_1, TWO: WEB_1})
    assert line("node web-1", of).level == "ok"


@pytest.mark.parametrize(
    ("answer", "late", "word"),
    [
        (REFUSED, (), "advertise"),
        (NodeProbe("does not answer"), (), "firewall"),
        (NodeProbe("does not answer"), ("web-2",), "event loop is blocked"),
    ],
)
def test_known_member_that_does_not_respond_is_a_problem(answer: NodeProbe, late: tuple[str, ...], word: str) -> None:
    told = line("node web-2", found(known={TWO: "web-2"}, answers={ONE: replace(WEB_1, lagging=late), TWO: answer}))
    assert told.level == "problem"
    assert TWO in told.found
    assert word in f"{told.found} {told.advice}"


@pytest.mark.parametrize(
    ("first", "second", "level", "word"),
    [
        ({}, {"members": {"2": "web-2"}}, "problem", "web-2 sees web-2"),
        ({"suspects": ("web-2",)}, {}, "warning", "no recent heartbeat from web-2"),
        ({"silent": ("web-2",)}, {}, "warning", "web-2 did not reply"),
        ({"late": ("web-2",)}, {}, "warning", "lagging on web-2"),
        ({"members": None}, {}, "ok", "2 members"),
    ],
)
def test_cluster_finding_reports_disagreement_and_unhealthy_members(
    first: dict[str, Any], second: dict[str, Any], level: str, word: str
) -> None:
    told = line("cluster", found(answers={ONE: replace(WEB_1, **first), TWO: replace(WEB_2, **second)}))
    assert told.level == level
    assert word in told.found


# --- this host ----------------------------------------------------------------------------------------------------


def doctor(capsys: Capture, *options: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Run `zhero doctor`. Return its exit code and its findings by subject."""
    code = main(["doctor", "--json", *options])
    told = json.loads(capsys.readouterr().out)
    return code, {it["what"]: it for it in told["checks"]}


@pytest.fixture
def port() -> Iterator[int]:
    """Yield a port that is already in use."""
    with socket.socket() as listening:
        listening.bind(("127.0.0.1", 0))
        listening.listen(1)
        number: int = listening.getsockname()[1]
        yield number


def test_doctor_does_not_create_the_runtime_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path / "some" / "where"))
    assert main(["doctor"]) == 0
    told = capsys.readouterr().out.splitlines()
    assert told[-1] == "problems: 0, warnings: 0"
    assert all(line.startswith("ok ") for line in told[:-1])
    assert "will be created by the first node" in "".join(told)
    assert not (tmp_path / "some").exists()


def test_invalid_option_is_a_usage_error(capsys: Capture) -> None:
    assert main(["doctor", "--join", "bogus"]) == 2
    assert "join = ['bogus']" in capsys.readouterr().err


def test_invalid_variable_or_file_is_a_problem(project: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_WORKRES", "3")
    code, told = doctor(capsys)
    assert (code, told["settings"]["level"]) == (1, "problem")
    assert "did you mean ZHERO_WORKERS" in told["settings"]["found"]
    monkeypatch.delenv("ZHERO_WORKRES")
    (project / "zhero.toml").write_text("workers = \n")
    code, told = doctor(capsys)
    assert code == 1
    assert "zhero.toml" in told["settings"]["found"]


@pytest.mark.skipif(os.name == "nt", reason="needs POSIX file modes")
def test_shared_runtime_directory_is_a_problem(own_runtime_dir: Path, capsys: Capture) -> None:
    own_runtime_dir.chmod(0o755)
    code, told = doctor(capsys)
    assert (code, told["runtime directory"]["level"]) == (1, "problem")
    assert "chmod 700" in told["runtime directory"]["found"]
    own_runtime_dir.chmod(0o700)
    runtime_dir(own_runtime_dir)
    (own_runtime_dir / "garden").mkdir(mode=0o750)
    assert doctor(capsys)[0] == 1


def test_file_in_place_of_runtime_directory_is_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path / "file"))
    code, told = doctor(capsys)
    assert code == 1
    assert "is a file" in told["runtime directory"]["found"]


@pytest.mark.parametrize("above", [0, 1])
def test_busy_main_or_heartbeat_port_is_a_problem(
    above: int, port: int, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_BIND", f"tcp://127.0.0.1:{port - above}")
    code, told = doctor(capsys)
    assert (code, told["bind"]["level"]) == (1, "problem")
    assert "in use" in told["bind"]["found"]


def test_binding_another_hosts_address_is_a_problem(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    monkeypatch.setenv("ZHERO_BIND", "tcp://192.0.2.1:7040")
    monkeypatch.setenv("ZHERO_INSECURE", "1")
    code, told = doctor(capsys)
    assert (code, told["bind"]["level"]) == (1, "problem")


def test_fix_removes_a_stale_entry(own_runtime_dir: Path, capsys: Capture) -> None:
    directory = Directory(runtime_dir(), "garden")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))  # A bound socket that does not listen refuses connections.
        directory.announce(entry("web-9", f"tcp://127.0.0.1:{free.getsockname()[1]}", pid=2**31 - 1))
        code, told = doctor(capsys)
        assert (code, told["entry web-9"]["level"]) == (0, "warning")
        assert len(directory.entries()) == 1
        assert main(["doctor", "--fix"]) == 0
    assert "removed  entry web-9" in capsys.readouterr().out
    assert directory.entries() == []


def test_refused_and_unresolvable_seeds_are_problems(capsys: Capture) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        seed = f"tcp://localhost:{free.getsockname()[1]}"
        code, told = doctor(capsys, "--join", seed, "--join", "tcp://zhero.invalid:7040")
    assert code == 1
    assert "refuses connections" in told[f"seed {seed}"]["found"]
    assert "cannot be resolved" in told["seed tcp://zhero.invalid:7040"]["found"]
