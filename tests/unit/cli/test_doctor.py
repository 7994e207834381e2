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

from tests.support.commands import STATUS
from zhero._cli import checks
from zhero._cli.checks import (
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
from zhero._cli.main import main
from zhero._cli.probes import inspect_journal_disk
from zhero._model.schema.ids import NodeId
from zhero._model.views.models import to_cluster_view
from zhero._model.views.problems import Problem, find_problems
from zhero._runtime.discovery.directory import Directory, NodeEntry, ensure_runtime_dir
from zhero._runtime.settings.resolve import resolve

ROOT = Path(__file__).parents[3]
VERSIONS = {
    "python": "3.15.1",
    "zhero": "0.1.0",
    "pyzmq": "27.3.0",
    "libzmq": "4.3.5",
    "msgpack": "1.2.4",
    "psutil": "7.2.2",
    "waitress": "3.1.1",
}
ONE, TWO = "tcp://127.0.0.1:7040", "tcp://127.0.0.1:7050"
REMOTE = "tcp://10.0.0.7:7040"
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


def problems_with(**changes: Any) -> tuple[Problem, ...]:
    """Return the problems of a cluster in which the member web-2 has the given changes."""
    status = to_cluster_view(STATUS)
    member = replace(status.members[0], name="web-2", **changes)
    return tuple(
        find_problems(replace(status, members=(member,), missing=(), silent=() if member.answered else ("web-2",)))
    )


def observations(
    descriptors: int | None = 4096, versions: dict[str, str] | None = None, **changes: Any
) -> Observations:
    """Return the observations of a healthy setup, with the given changes."""
    settings = changes.pop("settings", {})
    chosen = resolve(**settings)
    site = SetupState(chosen, chosen.as_cluster(), (RuntimeDirState("/run/zhero", True),))
    return Observations(versions or VERSIONS, descriptors, replace(site, **changes))


def finding_for(what: str, observed: Observations) -> Finding:
    """Return the only finding about the given subject."""
    (finding,) = [item for item in evaluate(observed) if item.what == what]
    return finding


def entry(name: str, endpoint: str = ONE, *, pid: int = 42, boot: int = 1) -> NodeEntry:
    return NodeEntry(NodeId(name.encode().ljust(16)), boot, name, endpoint, pid, "0.1.0", boot)


# --- checks -----------------------------------------------------------------------------------------------------------


def test_every_check_passes_on_a_healthy_setup() -> None:
    entries = (LocalEntry(entry("web-1"), ONE, True), LocalEntry(entry("web-2", TWO), TWO, True))
    findings = evaluate(observations(entries=entries, results={ONE: WEB_1, TWO: WEB_2}))
    assert {(item.level, item.advice) for item in findings} == {("ok", "")}
    assert [item.what for item in findings] == [
        *("versions", "settings", "descriptors", "runtime directory", "bind"),
        *("node web-1", "node web-2", "cluster"),
    ]
    assert (
        finding_for("cluster", observations(results={ONE: WEB_1})).found
        == "2 members, and all responding nodes agree on the member list"
    )


def test_overall_result_equals_the_most_severe_check_result() -> None:
    ok, warning, problem = (Finding("x", level, "") for level in ("ok", "warning", "problem"))
    assert [worst_level(observed) for observed in ([], [ok], [ok, warning], [warning, problem, ok])] == [
        "ok",
        "ok",
        "warning",
        "problem",
    ]


def test_minimum_versions_match_pyproject() -> None:
    project_table = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = {
        "python": project_table["requires-python"],
        **dict(re.split(">=|,", item)[:2] for item in project_table["dependencies"]),
    }
    for name, text in wanted.items():
        assert checks.MIN_VERSIONS[name] == tuple(map(int, re.findall(r"\d+", text)))


@pytest.mark.parametrize(
    ("name", "version", "level"),
    [
        ("pyzmq", "25.9.9", "problem"),
        ("pyzmq", "28.0.0b1", "ok"),
        ("libzmq", "4.2.5", "problem"),
        ("msgpack", "1.2.3", "problem"),
        ("msgpack", "1.10", "ok"),
        ("python", "3.16.0rc1", "ok"),
    ],
)
def test_outdated_library_is_reported_as_a_problem(name: str, version: str, level: str) -> None:
    result = finding_for("versions", observations(versions={**VERSIONS, name: version}))
    assert result.level == level
    assert (name in result.advice) is (level != "ok")


def test_checks_that_need_settings_are_skipped_if_the_settings_are_invalid() -> None:
    findings = evaluate(Observations(VERSIONS, 4096, "workers = 'x' (ZHERO_WORKERS): must be a whole number"))
    assert [(item.what, item.level) for item in findings] == [
        ("versions", "ok"),
        ("settings", "problem"),
        ("descriptors", "ok"),
    ]
    assert "ZHERO_WORKERS" in findings[1].found


def test_settings_are_listed_with_their_origins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "2")
    result = finding_for("settings", observations()).found
    assert result.startswith("cluster garden; non-default settings: ")
    assert "workers (ZHERO_WORKERS)" in result
    assert "zhero.toml" in result


@pytest.mark.parametrize(
    ("limit", "members", "level"),
    [(None, 500, "ok"), (1024, 2, "ok"), (256, 2, "warning"), (64, 2, "problem"), (1024, 100, "warning")],
)
def test_doctor_reports_a_file_descriptor_limit_too_low_for_the_cluster_size(
    limit: int | None, members: int, level: str
) -> None:
    many = replace(WEB_1, members={str(number): f"web-{number}" for number in range(members)})
    result = finding_for("descriptors", observations(limit, results={ONE: many}))
    assert result.level == level
    assert ("ulimit -n" in result.advice) is (level != "ok")


def test_unusable_runtime_directory_is_reported() -> None:
    good, problem = (
        RuntimeDirState("/run/zhero", True),
        RuntimeDirState("/tmp/zhero-7", True, "open to others: chmod 700 it"),
    )
    for runtime_dirs, level in (((problem,), "problem"), ((good, problem), "warning"), ((good, good), "ok")):
        result = finding_for("runtime directory", observations(runtime_dirs=runtime_dirs))
        assert result.level == level
        assert (result.found == problem.error) is (level != "ok")
    assert (
        finding_for("runtime directory", observations(runtime_dirs=(RuntimeDirState("/run/zhero", False),) * 2)).level
        == "ok"
    )


@pytest.mark.parametrize(("free_mib", "level"), [(5, "problem"), (100, "warning"), (10_000, "ok")])
def test_low_disk_space_is_reported(free_mib: int, level: str) -> None:
    result = finding_for("journals", observations(journals=JournalDisk("/srv/.zhero/garden", free_mib * 1024 * 1024)))
    assert result.level == level
    assert f"{free_mib:,} MiB" in result.found
    assert ("free some space" in result.advice) is (level != "ok")


def test_journal_folder_that_cannot_be_created_is_a_problem(project: Path) -> None:
    (project / "file").touch()  # Permissions would not stop the root user.
    result = finding_for("journals", observations(journals=inspect_journal_disk(resolve(data_dir="./file/journal"))))
    assert (result.level, result.found) == ("problem", f"{project / 'file' / 'journal'} is not writable")


def test_journal_check_uses_the_data_directory(project: Path) -> None:
    assert inspect_journal_disk(resolve()) is None
    (project / ".zhero" / "garden").mkdir(parents=True)
    default_disk = inspect_journal_disk(resolve())
    assert default_disk is not None
    assert default_disk.path == str(project / ".zhero" / "garden")
    (project / "own").mkdir()
    explicit_disk = inspect_journal_disk(resolve(data_dir=project / "own"))
    assert explicit_disk is not None
    assert explicit_disk.path == str(project / "own")


def test_runtime_file_left_by_a_dead_node_produces_a_single_warning() -> None:
    entries = LocalEntry(entry("web-9"), ONE, is_running=False)
    observed = observations(entries=(entries,), results={ONE: REFUSED})
    assert isinstance(observed.setup, SetupState)
    assert stale_entries(observed.setup) == [entries]
    result = finding_for("entry web-9", observed)
    assert (result.level, result.advice) == ("warning", "`zhero doctor --fix` removes the file")
    assert "42" in result.found
    assert [item for item in evaluate(observed) if item.what == "node web-9"] == []


@pytest.mark.parametrize(
    ("is_running", "answers"),
    [
        (True, {ONE: REFUSED}),  # The node may be about to listen.
        (False, {ONE: WEB_1}),  # The process is in another namespace.
        (False, {}),  # The endpoint was not probed.
    ],
)
def test_runtime_file_of_a_node_that_may_be_alive_is_not_considered_stale(
    is_running: bool, answers: dict[str, NodeProbe]
) -> None:
    observed = observations(entries=(LocalEntry(entry("web-9"), ONE, is_running),), results=answers)
    assert isinstance(observed.setup, SetupState)
    assert stale_entries(observed.setup) == []


def test_invalid_runtime_file_produces_a_warning() -> None:
    result = finding_for("runtime file", observations(unreadable=("/run/zhero/garden/x.json",)))
    assert result.level == "warning"
    assert "x.json" in result.found


def test_occupied_port_is_reported_unless_a_cluster_member_is_listening_on_it() -> None:
    port_in_use = observations(settings={"bind": ONE}, bind_error=f"{ONE}: Address already in use")
    assert finding_for("bind", port_in_use).level == "problem"
    assert isinstance(port_in_use.setup, SetupState)
    for is_running, level in ((True, "ok"), (False, "problem")):
        entries = (LocalEntry(entry("web-1"), ONE, is_running),)
        result = finding_for(
            "bind", replace(port_in_use, setup=replace(port_in_use.setup, entries=entries, results={ONE: REFUSED}))
        )
        assert result.level == level
        assert ("web-1" in result.found) is is_running
    assert finding_for("bind", observations(settings={"bind": ONE})).found == f"{ONE} is free"


@pytest.mark.parametrize(
    ("settings", "is_remote", "level"),
    [
        ({}, True, "problem"),
        ({}, False, "ok"),
        ({"advertise": "tcp://203.0.113.5:0", "insecure": True}, True, "ok"),
        ({"bind": "tcp://0.0.0.0:0", "insecure": True}, True, "ok"),
    ],
)
def test_binding_to_loopback_with_a_remote_seed_is_reported_as_a_problem(
    settings: dict[str, Any], is_remote: bool, level: str
) -> None:
    assert (
        finding_for("bind", observations(settings=settings, seeds=(SeedState(REMOTE, (REMOTE,), is_remote),))).level
        == level
    )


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
def test_result_of_the_seed_check_depends_on_which_seed_addresses_respond(
    seed: SeedState, answers: dict[str, NodeProbe], level: str, word: str
) -> None:
    result = finding_for(f"seed {seed.name}", observations(seeds=(seed,), results=answers))
    assert result.level == level
    assert word in result.found
    assert bool(result.advice) is (level != "ok")


def test_doctor_gives_different_advice_for_refused_and_timed_out_seed_connections() -> None:
    for answer, word in ((REFUSED, "start a node"), (NodeProbe("does not answer"), "cluster garden")):
        assert (
            word
            in finding_for(f"seed {ONE}", observations(seeds=(SeedState(ONE, (ONE,)),), results={ONE: answer})).advice
        )


@pytest.mark.parametrize(
    ("changes", "level", "words"),
    [
        ({"version": "0.2.0"}, "warning", ["zhero 0.2.0", "zhero 0.1.0"]),
        ({"ahead_ms": 900}, "ok", ["900 ms ahead", "+/- 2 ms"]),
        ({"ahead_ms": -1_500}, "warning", ["1500 ms behind", "NTP"]),
        ({"ahead_ms": -1_500, "uncertainty_ms": 600}, "ok", ["1500 ms behind"]),
        ({"ahead_ms": 3_600_000}, "problem", ["3600000 ms ahead"]),
        ({"ahead_ms": 1, "uncertainty_ms": 2}, "ok", ["its clock is in sync"]),
        ({"ahead_ms": None}, "ok", []),
        ({"members": None}, "problem", ["does not report its member list"]),
    ],
)
def test_doctor_reports_version_mismatch_and_clock_skew_of_other_nodes(
    changes: dict[str, Any], level: str, words: list[str]
) -> None:
    result = finding_for("node web-1", observations(results={ONE: replace(WEB_1, **changes)}))
    assert result.level == level
    for word in words:
        assert word in f"{result.found} {result.advice}"


def test_clock_is_not_checked_if_the_node_reports_no_time() -> None:
    assert "clock" not in finding_for("node web-1", observations(results={ONE: replace(WEB_1, ahead_ms=None)})).found


def test_node_with_two_endpoints_is_reported_once() -> None:
    observed = observations(seeds=(SeedState(TWO, (TWO,)),), results={ONE: WEB_1, TWO: WEB_1})
    assert finding_for("node web-1", observed).level == "ok"


@pytest.mark.parametrize(
    ("answer", "lagging", "word"),
    [
        (REFUSED, (), "advertise"),
        (NodeProbe("does not answer"), (), "firewall"),
        (NodeProbe("does not answer"), ("web-2",), "event loop is blocked"),
    ],
)
def test_known_member_that_does_not_respond_is_a_problem(
    answer: NodeProbe, lagging: tuple[str, ...], word: str
) -> None:
    result = finding_for(
        "node web-2",
        observations(
            discovered={TWO: "web-2"},
            results={ONE: replace(WEB_1, problems=problems_with(lagging=bool(lagging))), TWO: answer},
        ),
    )
    assert result.level == "problem"
    assert TWO in result.found
    assert word in f"{result.found} {result.advice}"


@pytest.mark.parametrize(
    ("first", "second", "level", "word"),
    [
        ({}, {"members": {"2": "web-2"}}, "problem", "web-2 sees web-2"),
        ({"members": None}, {}, "ok", "2 members"),
    ],
)
def test_cluster_check_reports_differing_member_lists(
    first: dict[str, Any], second: dict[str, Any], level: str, word: str
) -> None:
    result = finding_for("cluster", observations(results={ONE: replace(WEB_1, **first), TWO: replace(WEB_2, **second)}))
    assert result.level == level
    assert word in result.found


@pytest.mark.parametrize(
    ("change", "kind", "level", "word"),
    [
        ({"standing": "suspect"}, "suspected_node", "warning", "no recent heartbeat from web-2"),
        ({"answered": False}, "silent_node", "warning", "no reply from web-2"),
        ({"lagging": True}, "lagging_node", "warning", "lagging on web-2"),
        ({"fenced": True}, "no_majority", "problem", "web-2 sees no majority"),
    ],
)
@pytest.mark.parametrize("reporters", [(ONE,), (TWO,), (ONE, TWO)])
def test_unhealthy_member_is_reported_once(
    change: dict[str, Any], kind: str, level: str, word: str, reporters: tuple[str, ...]
) -> None:
    results = {ONE: WEB_1, TWO: WEB_2}
    results |= {endpoint: replace(results[endpoint], problems=problems_with(**change)) for endpoint in reporters}
    (result,) = [item for item in evaluate(observations(results=results)) if item.what == f"{kind} web-2"]
    assert result.level == level
    assert word in result.found


def test_warning_that_fails_the_status_check_is_pointed_out(monkeypatch: pytest.MonkeyPatch, capsys: Capture) -> None:
    results = {ONE: replace(WEB_1, problems=problems_with(lagging=True)), TWO: WEB_2}
    monkeypatch.setattr("zhero._cli.doctor.observe", lambda _: observations(results=results))
    main(["doctor"])
    assert "`zhero status --check` fails for 1 of the warnings" in capsys.readouterr().out


# --- this host ----------------------------------------------------------------------------------------------------


def doctor(capsys: Capture, *options: str) -> tuple[int, dict[str, dict[str, str]]]:
    """Run `zhero doctor`. Return its exit code and its findings by subject."""
    code = main(["doctor", "--json", *options])
    result = json.loads(capsys.readouterr().out)
    return code, {item["what"]: item for item in result["checks"]}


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
    result = capsys.readouterr().out.splitlines()
    assert result[-1] == "problems: 0, warnings: 0"
    assert all(finding_for.startswith("ok ") for finding_for in result[:-1])
    assert "will be created by the first node" in "".join(result)
    assert not (tmp_path / "some").exists()


def test_invalid_option_is_a_usage_error(capsys: Capture) -> None:
    assert main(["doctor", "--join", "bogus"]) == 2
    assert "join = ['bogus']" in capsys.readouterr().err


def test_invalid_environment_variable_or_settings_file_is_reported_as_a_problem(
    project: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_WORKRES", "3")
    code, result = doctor(capsys)
    assert (code, result["settings"]["level"]) == (1, "problem")
    assert "did you mean ZHERO_WORKERS" in result["settings"]["found"]
    monkeypatch.delenv("ZHERO_WORKRES")
    (project / "zhero.toml").write_text("workers = \n")
    code, result = doctor(capsys)
    assert code == 1
    assert "zhero.toml" in result["settings"]["found"]


@pytest.mark.skipif(os.name == "nt", reason="needs POSIX file modes")
def test_runtime_directory_accessible_to_others_is_reported_as_a_problem(
    own_runtime_dir: Path, capsys: Capture
) -> None:
    own_runtime_dir.chmod(0o755)
    code, result = doctor(capsys)
    assert (code, result["runtime directory"]["level"]) == (1, "problem")
    assert "chmod 700" in result["runtime directory"]["found"]
    own_runtime_dir.chmod(0o700)
    ensure_runtime_dir(own_runtime_dir)
    (own_runtime_dir / "garden").mkdir(mode=0o750)
    assert doctor(capsys)[0] == 1


def test_runtime_directory_that_is_a_file_is_reported_as_a_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("ZHERO_RUNTIME_DIR", str(tmp_path / "file"))
    code, result = doctor(capsys)
    assert code == 1
    assert "is a file" in result["runtime directory"]["found"]


@pytest.mark.parametrize("offset", [0, 1])
def test_busy_main_or_heartbeat_port_is_reported_as_a_problem(
    offset: int, port: int, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_BIND", f"tcp://127.0.0.1:{port - offset}")
    code, result = doctor(capsys)
    assert (code, result["bind"]["level"]) == (1, "problem")
    assert "in use" in result["bind"]["found"]


def test_bind_address_of_another_host_is_reported_as_a_problem(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setenv("ZHERO_BIND", "tcp://192.0.2.1:7040")
    monkeypatch.setenv("ZHERO_INSECURE", "1")
    code, result = doctor(capsys)
    assert (code, result["bind"]["level"]) == (1, "problem")


def test_fix_option_removes_the_runtime_entry_of_a_dead_node(own_runtime_dir: Path, capsys: Capture) -> None:
    directory = Directory(ensure_runtime_dir(Path(os.environ["ZHERO_RUNTIME_DIR"])), "garden")
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))  # A bound socket that does not listen refuses connections.
        directory.announce(entry("web-9", f"tcp://127.0.0.1:{free.getsockname()[1]}", pid=2**31 - 1))
        code, result = doctor(capsys)
        assert (code, result["entry web-9"]["level"]) == (0, "warning")
        assert len(directory.entries()) == 1
        assert main(["doctor", "--fix"]) == 0
    assert "removed  entry web-9" in capsys.readouterr().out
    assert directory.entries() == []


def test_seeds_that_refuse_connections_or_do_not_resolve_are_reported_as_problems(
    monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    real_getaddrinfo = socket.getaddrinfo

    def resolve_only_loopback(host: str, *args: Any, **options: Any) -> Any:
        if host not in ("localhost", "127.0.0.1", "::1"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real_getaddrinfo(host, *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_only_loopback)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        seed = f"tcp://localhost:{free.getsockname()[1]}"
        code, result = doctor(capsys, "--join", seed, "--join", "tcp://zhero.invalid:7040")
    assert code == 1
    assert "refuses connections" in result[f"seed {seed}"]["found"]
    assert "cannot be resolved" in result["seed tcp://zhero.invalid:7040"]["found"]
