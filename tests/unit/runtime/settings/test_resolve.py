"""Tests of settings: precedence of sources, validation and error messages."""

from __future__ import annotations

import inspect
import os
import re
import sys
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

import zhero
from zhero._model.schema.limits import Limits
from zhero._runtime.discovery.identity import SECRET_PREFIX, make_key_file
from zhero._runtime.discovery.secrets import PREFIX, Secret, generate
from zhero._runtime.settings.defaults import default_max_bytes
from zhero._runtime.settings.resolve import resolve
from zhero._runtime.settings.settings import SETTINGS, Settings
from zhero._system.errors import ConfigError


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Use an empty project as the working directory, with no settings in the environment."""
    for name in [variable for variable in os.environ if variable.startswith("ZHERO_")]:
        monkeypatch.delenv(name)
    # A worker of pytest-xdist has no main file, so its project would count as a guess.
    monkeypatch.setattr(sys.modules["__main__"], "__file__", pytest.__file__, raising=False)
    folder = tmp_path / "shop"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return folder


def origin_of(settings: Settings, setting: str) -> str:
    return next(origin for name, _, origin in settings.explain() if name == setting)


def error_for(**arguments: object) -> str:
    with pytest.raises(ConfigError) as caught:
        resolve(**arguments)
    return str(caught.value)


# --- defaults -----------------------------------------------------------------------------------------------------


def test_default_values_apply_without_configuration(project: Path) -> None:
    settings = resolve()
    assert settings.name.endswith(f"-{os.getpid()}")
    assert settings.bind == "tcp://127.0.0.1:0"
    assert settings.tasks is None
    assert settings.join == ()
    assert settings.workers == 8
    assert settings.backups == 1
    assert settings.accept_timeout == 10.0
    assert settings.advertise is None
    assert settings.profile == "lan"
    assert settings.solo_after == 5.0
    assert settings.stuck_after == 60.0
    assert settings.drain_timeout == 25.0
    assert settings.runtime_dir is None
    assert settings.insecure is False
    limits = Limits()
    assert settings.max_jobs == limits.jobs_max
    assert settings.max_bytes == default_max_bytes(limits.backups)
    assert settings.max_payload == limits.payload_max_bytes
    assert settings.id_ttl == 24 * 3600
    assert settings.data_dir == project / ".zhero" / settings.cluster
    assert settings.limits == replace(limits, keeps_ready_jobs=False, requests_syncs=True)
    assert {origin for _, _, origin in settings.explain()} == {"default"}


@pytest.mark.parametrize(
    ("arguments", "is_durable"),
    [
        ({}, True),
        ({"data_dir": "none"}, False),
        ({"durability": "memory"}, False),
        ({"durable_disk": False}, False),
        ({"join": "tcp://127.0.0.1:7040"}, False),
        ({"join": "tcp://127.0.0.1:7040", "data_dir": "data"}, False),
        ({"join": "tcp://127.0.0.1:7040", "durable_disk": True}, True),
    ],
)
def test_disk_is_durable_with_a_journal_unless_the_node_joins(arguments: dict[str, object], is_durable: bool) -> None:
    assert resolve(**arguments).durable_disk is is_durable


@pytest.mark.parametrize(("name", "value"), [("data_dir", "none"), ("durability", "memory")])
def test_durable_disk_without_a_journal_is_refused(name: str, value: str) -> None:
    with pytest.raises(ConfigError, match=f"durable_disk = true .* requires a journal, but {name}"):
        resolve(durable_disk=True, **{name: value})


def test_explain_method_lists_every_setting() -> None:
    settings = resolve()
    assert {name for name, _, _ in settings.explain()} == {*Settings.__dataclass_fields__} - {
        *("origins", "identity", "has_default_folder", "project", "title")
    }
    assert all(getattr(settings, name) == value for name, value, _ in settings.explain())


def test_every_default_number_is_within_its_bounds() -> None:
    settings = resolve()
    for name, (kind, _, _) in SETTINGS.items():
        if "minimum" in kind.schema:
            assert kind.schema["minimum"] <= getattr(settings, name) <= kind.schema["maximum"]


# --- the cluster of a project -------------------------------------------------------------------------------------


def test_default_cluster_name_comes_from_project_name_and_path(project: Path) -> None:
    assert re.fullmatch("shop-[0-9a-f]{8}", resolve().cluster)
    (project / "pyproject.toml").write_text('[project]\nname = "web shop"\n')
    assert re.fullmatch("web-shop-[0-9a-f]{8}", resolve().cluster)


def test_subfolders_share_the_cluster_of_their_project(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (project / "pyproject.toml").touch()
    root_cluster = resolve().cluster
    (project / "a" / "b").mkdir(parents=True)
    monkeypatch.chdir(project / "a" / "b")
    assert resolve().cluster == root_cluster


def test_same_named_projects_in_different_folders_get_different_clusters(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names: set[str] = set()
    for place in ("a", "b"):
        folder = project / place / "same"
        folder.mkdir(parents=True)
        monkeypatch.chdir(folder)
        names.add(resolve().cluster)
    assert len(names) == 2


@pytest.mark.parametrize("title", ["x" * 500, "Ünï çödé", "...", "", "a/../b", "日本"])
def test_any_project_name_gives_a_valid_cluster_name(title: str, project: Path) -> None:
    (project / "pyproject.toml").write_text(f'[project]\nname = "{title}"\n', encoding="utf-8")
    cluster = resolve().cluster
    assert resolve(cluster=cluster).cluster == cluster


# --- precedence -------------------------------------------------------------------------------------------------------


def test_precedence_is_arguments_then_environment_then_files_then_defaults(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (resolve().workers, origin_of(resolve(), "workers")) == (8, "default")
    (project / "pyproject.toml").write_text("[tool.zhero]\nworkers = 2\n")
    assert resolve().workers == 2
    assert origin_of(resolve(), "workers") == f"[tool.zhero] in {project / 'pyproject.toml'}"
    monkeypatch.setenv("ZHERO_WORKERS", "3")
    assert (resolve().workers, origin_of(resolve(), "workers")) == (3, "ZHERO_WORKERS")
    settings = resolve(workers=4)
    assert (settings.workers, origin_of(settings, "workers")) == (4, "argument")


def test_argument_equal_to_the_default_overrides_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "3")
    settings = resolve(workers=8)
    assert (settings.workers, origin_of(settings, "workers")) == (8, "argument")


@pytest.mark.parametrize(("setting", "value"), [("workers", 0), ("insecure", False), ("join", ()), ("tasks", [])])
def test_falsy_argument_overrides_the_environment(setting: str, value: object, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable, text in {"WORKERS": "3", "INSECURE": "1", "JOIN": "tcp://a:1", "TASKS": "jobs"}.items():
        monkeypatch.setenv(f"ZHERO_{variable}", text)
    assert origin_of(resolve(**{setting: value}), setting) == "argument"
    assert not getattr(resolve(**{setting: value}), setting)


def test_none_argument_and_empty_variable_are_treated_as_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_WORKERS", "")
    assert origin_of(resolve(workers=None), "workers") == "default"


def test_settings_are_read_from_the_top_level_of_zhero_toml(project: Path) -> None:
    (project / "zhero.toml").write_text('workers = 5\nname = "a"\n')
    assert resolve().workers == 5
    assert origin_of(resolve(), "name") == str(project / "zhero.toml")


def test_nearest_project_file_is_used(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (project / "zhero.toml").write_text("workers = 5\n")
    inner = project / "packages" / "inner"
    inner.mkdir(parents=True)
    monkeypatch.chdir(inner)
    assert resolve().workers == 5
    (inner / "pyproject.toml").write_text('[project]\nname = "inner"\n')
    assert resolve().workers == 8


def test_having_settings_in_both_project_files_is_rejected(project: Path) -> None:
    (project / "zhero.toml").write_text("workers = 5\n")
    (project / "pyproject.toml").write_text("[tool.zhero]\nworkers = 5\n")
    assert "keep one of the two" in error_for()


# --- values -------------------------------------------------------------------------------------------------------


def test_environment_can_set_every_setting(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {
        "NAME": "web 1",
        "TASKS": f"jobs{os.pathsep}/srv/more",
        "BIND": "tcp://0.0.0.0:7040",
        "PORT_COUNT": "8",
        "CLUSTER": "shop",
        "WORKERS": "",
        "QUEUES": "default:8, video:1",
        "NODES_PER_HOST": "3",
        "BACKUPS": "2",
        "WAIT_FOR_REPLICA": "true",
        "ACCEPT_TIMEOUT": "1.5",
        "JOIN": "tcp://10.0.0.7:7040, tcp://web-2:7040",
        "ADVERTISE": "tcp://web-1:9000",
        "ZONE": "rack-7",
        "PROFILE": "wan",
        "SOLO_AFTER": "0",
        "STUCK_AFTER": "90",
        "PARTITION": "majority",
        "QUORUM": "2",
        "DRAIN_TIMEOUT": "2.5",
        "MAX_RUNNING": "16",
        "MAX_JOBS": "10",
        "MAX_BYTES": "1000",
        "MAX_PAYLOAD": "100",
        "CRASH_DELAY": "45",
        "ID_TTL": "60",
        "DATA_DIR": "data",
        "DURABILITY": "power",
        "DURABLE_DISK": "true",
        "HISTORY": "3600",
        "HISTORY_BYTES": "2MiB",
        "RUNTIME_DIR": "run",
        "SECRET": "the first passphrase, the second passphrase",
        "SECRET_FILE": "",
        "INSECURE": "no",
        "KEY_FILE": "",
        "ALLOW": "",
    }
    for variable, text in variables.items():
        monkeypatch.setenv(f"ZHERO_{variable}", text)
    settings = resolve()
    assert [(name, value) for name, value, _ in settings.explain()] == [
        ("name", "web 1"),
        ("tasks", (project / "jobs", Path("/srv/more"))),
        ("bind", "tcp://0.0.0.0:7040"),
        ("port_count", 8),
        ("cluster", "shop"),
        ("workers", 9),
        ("queues", {"default": 8, "video": 1}),
        ("nodes_per_host", 3),
        ("backups", 2),
        ("wait_for_replica", True),
        ("accept_timeout", 1.5),
        ("join", ("tcp://10.0.0.7:7040", "tcp://web-2:7040")),
        ("advertise", "tcp://web-1:9000"),
        ("zone", "rack-7"),
        ("profile", "wan"),
        ("solo_after", 0.0),
        ("stuck_after", 90.0),
        ("partition", "majority"),
        ("quorum", 2),
        ("drain_timeout", 2.5),
        ("max_running", 16),
        ("max_jobs", 10),
        ("max_bytes", 1000),
        ("max_payload", 100),
        ("crash_delay", 45.0),
        ("id_ttl", 60.0),
        ("data_dir", project / "data"),
        ("durability", "power"),
        ("durable_disk", True),
        ("history", 3600.0),
        ("history_bytes", 2 * 1024 * 1024),
        ("runtime_dir", project / "run"),
        ("secret", Secret(("the first passphrase", "the second passphrase"))),
        ("secret_file", None),
        ("insecure", False),
        ("key_file", None),
        ("allow", ()),
    ]
    others = ("workers", "secret_file", "insecure", "key_file", "allow")  # Other settings exclude these.
    origins = [origin for name, _, origin in settings.explain() if name not in others]
    assert origins == [f"ZHERO_{variable}" for variable in variables if variable.lower() not in others]


def test_paths_in_a_settings_file_are_relative_to_that_file(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (project / "zhero.toml").write_text(
        """
        name = "web 1"
        tasks = ["jobs", "/srv/more"]
        bind = "tcp://127.0.0.1:7040"
        cluster = "shop"
        queues = { default = 8, video = 1 }
        nodes_per_host = "unlimited"
        backups = 0
        wait_for_replica = true
        accept_timeout = 3
        join = ["tcp://10.0.0.7:7040"]
        advertise = "tcp://203.0.113.5:9000"
        profile = "fast"
        solo_after = 12.5
        port_count = 8
        stuck_after = 30
        zone = "rack-7"
        durable_disk = true
        history = false
        history_bytes = "1GiB"
        partition = "majority"
        quorum = 3
        drain_timeout = 2
        max_running = 16
        max_jobs = 10
        max_bytes = 1000
        max_payload = 100
        crash_delay = 45
        id_ttl = 60
        data_dir = "data"
        durability = "power"
        runtime_dir = "run"
        secret_file = "secret.txt"
        """
    )
    (project / "secret.txt").write_text(f"# of the shop\n{generate()}\n")
    (project / "secret.txt").chmod(0o600)
    (project / "below").mkdir()
    monkeypatch.chdir(project / "below")
    settings = resolve()
    assert settings.tasks == (project / "jobs", Path("/srv/more"))
    assert settings.runtime_dir == project / "run"
    assert settings.data_dir == project / "data"
    assert settings.join == ("tcp://10.0.0.7:7040",)
    assert settings.drain_timeout == 2.0
    assert (settings.backups, settings.accept_timeout, settings.solo_after) == (0, 3.0, 12.5)
    assert (settings.limits.majority, settings.limits.quorum) == (True, 3)
    assert settings.secret_file == project / "secret.txt"
    assert settings.secret is not None
    origins = {
        origin for name, _, origin in settings.explain() if name not in ("secret", "insecure", "key_file", "allow")
    }
    assert origins == {str(project / "zhero.toml"), "the sum of queues"}


def test_single_value_is_accepted_for_a_list_setting(project: Path) -> None:
    settings = resolve(tasks="jobs", join="tcp://127.0.0.1:7040")
    assert settings.tasks == (project / "jobs",)
    assert settings.join == ("tcp://127.0.0.1:7040",)


def test_timedelta_and_path_objects_are_accepted(project: Path) -> None:
    settings = resolve(drain_timeout=timedelta(minutes=1), tasks=[Path("jobs")], runtime_dir=Path("/run/x"))
    assert settings.drain_timeout == 60.0
    assert settings.tasks == (project / "jobs",)
    assert settings.runtime_dir == Path("/run/x")


def test_settings_are_converted_to_the_limits_that_the_engine_uses() -> None:
    durations = {"accept_timeout": 0.2501, "solo_after": timedelta(seconds=7)}
    limits = resolve(max_jobs=10, max_bytes=1000, max_payload=100, id_ttl=1.5, backups=2, **durations).limits
    assert (limits.jobs_max, limits.jobs_max_bytes, limits.payload_max_bytes) == (10, 1000, 100)
    assert (limits.backups, limits.accept_timeout_ms, limits.solo_after_ms) == (2, 251, 7000)
    assert limits.id_ttl_ms == 1500


@pytest.mark.parametrize("bind", ["tcp://127.0.0.1:0", "tcp://127.8.9.1:7040", "tcp://localhost:0", "tcp://[::1]:7040"])
def test_any_loopback_address_can_be_bound(bind: str) -> None:
    assert resolve(bind=bind).bind == bind


@pytest.mark.parametrize("bind", ["tcp://0.0.0.0:7040", "tcp://*:0", "tcp://10.0.0.7:7040", "tcp://[::]:7040"])
def test_public_address_requires_a_secret_or_the_insecure_setting(bind: str) -> None:
    message = error_for(bind=bind)
    assert bind in message
    assert "(argument)" in message
    assert "zhero keygen" in message
    assert "insecure = true" in message
    assert resolve(bind=bind, insecure=True).bind == bind
    assert resolve(bind=bind, secret=generate()).bind == bind
    assert "advertise" in error_for(advertise="tcp://203.0.113.5:0")


def test_secret_appears_in_no_repr_or_error(monkeypatch: pytest.MonkeyPatch) -> None:
    key = generate()
    monkeypatch.setenv("ZHERO_SECRET", key)
    settings = resolve()
    assert key not in f"{settings!r} {settings.secret} {settings.explain()}"
    for bad in ("hunter2 hunter", key[:-1]):
        assert bad[:7] not in error_for(secret=[key, bad + "\n"])


def test_security_settings_come_only_from_the_highest_priority_source(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZHERO_SECRET", generate())
    (project / "zhero.toml").write_text("insecure = true\n")
    assert (resolve().insecure, resolve().secret is not None) == (False, True)
    assert (resolve(insecure=True).insecure, resolve(insecure=True).secret) == (True, None)
    assert "keep one" in error_for(insecure=True, secret=generate())
    (project / "zhero.toml").write_text(f'secret = "{generate()}"\n')
    assert "secret_file" in error_for()


@pytest.mark.parametrize("begin", [PREFIX, SECRET_PREFIX])
def test_error_message_hides_a_secret_key_given_instead_of_a_file_path(
    begin: str, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = begin + generate().removeprefix(PREFIX)
    own, listed = project / "own", project / "allow.txt"
    public = make_key_file(own)
    listed.write_text(f"{public}\n{key}\n")
    listed.chmod(0o600)
    for arguments in (
        {"secret_file": key},
        {"key_file": key, "allow": public},
        {"key_file": own, "allow": key},
        {"key_file": own, "allow": str(listed)},
        {"runtime_dir": project, "bind": key},
    ):
        message = error_for(**arguments)
        assert key[-20:] not in message
        assert f"{begin}(hidden)" in message
    monkeypatch.setenv("ZHERO_SECRET_FILE", key)
    assert key[-20:] not in error_for()


def test_secret_file_is_accepted_only_if_its_content_and_permissions_are_valid(project: Path) -> None:
    file = project / "keys"
    first, second = generate(), generate()
    file.write_text(f"# two\n{first}\n\n{second}\n")
    file.chmod(0o600)
    assert resolve(secret_file=file).secret == Secret((first, second))
    for text in ("", "short\n", f"{first[:-2]}\n", "\n".join([first] * 9), "\udcff" * 3):
        file.write_bytes(text.encode("utf-8", "surrogateescape"))
        assert str(file) in error_for(secret_file=file)
        assert first[:-2] not in error_for(secret_file=file)
    file.write_text(first)
    file.chmod(0o622)
    assert "chmod 600" in error_for(secret_file=file)
    assert "can't be read" in error_for(secret_file=project / "none")


def test_advertised_port_requires_a_fixed_bind_port() -> None:
    key = generate()
    message = error_for(advertise="tcp://203.0.113.5:9000", secret=key)
    assert "advertise = 'tcp://203.0.113.5:9000' (argument)" in message
    assert "port 0" in message
    bound = resolve(advertise="tcp://203.0.113.5:9000", bind="tcp://127.0.0.1:7040", secret=key)
    assert bound.advertise == "tcp://203.0.113.5:9000"
    assert resolve(advertise="tcp://web-1:0", secret=key).advertise == "tcp://web-1:0"


# --- errors -----------------------------------------------------------------------------------------------------------

INVALID_VALUES: list[tuple[str, object, str]] = [
    ("name", "", "1 to 200 printable characters"),
    ("name", "a\nb", "printable"),
    ("name", " a", "without leading or trailing spaces"),
    ("name", "x" * 201, "1 to 200"),
    ("name", 7, "a string"),
    ("cluster", "a/b", "starting with a letter or digit"),
    ("cluster", "..", "starting with a letter or digit"),
    ("cluster", "x" * 201, "1 to 200"),
    ("tasks", 7, "a path, or a list of paths"),
    ("tasks", ["a", 7], "a path, or a list of paths"),
    ("tasks", [""], "a path"),
    ("bind", "127.0.0.1:7040", "tcp://127.0.0.1:7040"),
    ("bind", "tcp://web-1:7040", "an address of this host"),
    ("bind", "tcp://127.0.0.1:65536", "tcp://127.0.0.1:7040"),
    ("bind", 7040, "tcp://127.0.0.1:7040"),
    ("join", "tcp://10.0.0.7", "endpoints such as"),
    ("join", ["tcp://10.0.0.7:0"], "endpoints such as"),
    ("join", ["tcp://*:7040"], "endpoints such as"),
    ("join", [7040], "endpoints such as"),
    ("join", ["tcp://a:1"] * 101, "at most 100"),
    ("advertise", "web-1:7040", "tcp://203.0.113.5:7040"),
    ("advertise", "tcp://0.0.0.0:7040", "peers can reach this node"),
    ("advertise", "tcp://*:7040", "peers can reach this node"),
    ("advertise", "tcp://10.0.0.7:65535", "peers can reach this node"),  # No port is left for heartbeats.
    ("advertise", ["tcp://10.0.0.7:7040"], "peers can reach this node"),
    ("profile", "slow", "one of lan, fast, wan"),
    ("profile", 1, "one of lan, fast, wan"),
    ("solo_after", -0.5, "a number of seconds from 0 to 3600"),
    ("solo_after", "5", "a number of seconds"),
    ("stuck_after", 1, "a number of seconds from 2"),
    ("stuck_after", "60", "a number of seconds"),
    ("workers", -1, "a whole number from 0 to 10000"),
    ("workers", 10_001, "a whole number from 0 to 10000"),
    ("workers", 1.5, "a whole number"),
    ("workers", True, "a whole number"),
    ("workers", "4", "a whole number"),
    ("nodes_per_host", -1, '"unlimited", or a whole number from 0 to 2000'),
    ("nodes_per_host", "all", '"unlimited", or a whole number'),
    ("backups", -1, "a whole number from 0 to 2"),
    ("backups", 3, "a whole number from 0 to 2"),
    ("backups", 1.0, "a whole number"),
    ("backups", True, "a whole number"),
    ("accept_timeout", 0, "a number of seconds from 0.1 to 3600"),
    ("accept_timeout", timedelta(hours=2), "a number of seconds from 0.1 to 3600"),
    ("accept_timeout", "10", "a number of seconds"),
    ("drain_timeout", -1, "a number of seconds from 0"),
    ("drain_timeout", float("nan"), "a number of seconds"),
    ("drain_timeout", timedelta(days=2), "a number of seconds"),
    ("drain_timeout", True, "a number of seconds"),
    ("max_running", -1, "a whole number from 0"),
    ("max_jobs", 0, "a whole number from 1"),
    ("max_bytes", 0, "a whole number from 1"),
    ("max_payload", 2**28, "a whole number from 1"),
    ("crash_delay", 0, "a number of seconds from 0.1"),
    ("id_ttl", 0, "a number of seconds from 1"),
    ("runtime_dir", 7, "a path"),
    ("data_dir", "a\0b", "a path"),
    ("runtime_dir", "~no-such-user/x", "a path"),
    ("insecure", "yes", "true or false"),
    ("insecure", 1, "true or false"),
]


@pytest.mark.parametrize(("setting", "value", "expected"), INVALID_VALUES)
def test_invalid_value_error_describes_valid_values(setting: str, value: object, expected: str) -> None:
    message = error_for(**{setting: value})
    assert message.startswith(f"{setting} = {value!r} (argument): must be ")
    assert expected in message


@pytest.mark.parametrize(
    ("variable", "text"),
    [("WORKERS", "many"), ("WORKERS", "1.5"), ("INSECURE", "maybe"), ("DRAIN_TIMEOUT", "1y"), ("JOIN", "a,b")],
)
def test_invalid_variable_error_names_the_variable(variable: str, text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(f"ZHERO_{variable}", text)
    assert f"(ZHERO_{variable}): must be " in error_for()


def test_invalid_value_in_a_file_names_the_file(project: Path) -> None:
    (project / "pyproject.toml").write_text('[tool.zhero]\nworkers = "8"\n')
    message = error_for()
    assert message.startswith(f"workers = '8' ([tool.zhero] in {project / 'pyproject.toml'}): must be a whole number")


def test_deeply_nested_file_is_refused_by_name(project: Path) -> None:
    (project / "zhero.toml").write_text("workers = " + "[" * 5_000 + "]" * 5_000)
    assert error_for().startswith(f"cannot read settings from {project / 'zhero.toml'}: ")


@pytest.mark.parametrize("text", ["None", "false", "AUTO", "0", "auto\r", '"auto"', "$STATE/jobs", "${STATE}"])
def test_data_dir_that_looks_like_a_keyword_is_refused(
    text: str, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", text)
    with pytest.raises(ConfigError, match=r"ZHERO_DATA_DIR.*begin a path with \./"):
        resolve()
    monkeypatch.setenv("ZHERO_DATA_DIR", f"./{text}")
    assert resolve().data_dir == project / text


@pytest.mark.parametrize("value", ["auto", "none", "./None", "notes", "my data", "./$x", Path("false")])
def test_ordinary_data_dir_gives_no_warning(value: object, caplog: pytest.LogCaptureFixture) -> None:
    resolve(data_dir=value)
    assert not caplog.messages


def test_variables_of_a_file_with_crlf_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in {"WORKERS": "4", "INSECURE": "yes", "HISTORY": "1", "MAX_BYTES": "1Gi", "ID_TTL": "1w"}.items():
        monkeypatch.setenv(f"ZHERO_{name}", f"{text}\r")
    found = resolve()
    assert (found.workers, found.insecure, found.max_bytes) == (4, True, 1 << 30)
    assert found.history == found.id_ttl == 7 * 86_400


def test_unknown_argument_gets_a_suggestion() -> None:
    assert error_for(worker=3) == "unknown argument worker: did you mean workers?"


def test_unknown_variable_gets_a_suggestion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZHERO_WORKRES", "3")
    assert error_for() == "unknown environment variable ZHERO_WORKRES: did you mean ZHERO_WORKERS?"


def test_kubernetes_service_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    for service in ("ZHERO", "ZHERO_WEB"):
        for variable, text in {
            "SERVICE_HOST": "10.0.0.11",
            "SERVICE_PORT": "7040",
            "SERVICE_PORT_HTTP_API": "7040",
            "PORT": "tcp://10.0.0.11:7040",
            "PORT_7040_TCP": "tcp://10.0.0.11:7040",
            "PORT_7040_TCP_PROTO": "tcp",
            "PORT_7040_TCP_PORT": "7040",
            "PORT_7040_TCP_ADDR": "10.0.0.11",
            "PORT_53_UDP": "udp://10.0.0.11:53",
        }.items():
            monkeypatch.setenv(f"{service}_{variable}", text)
    assert {origin for _, _, origin in resolve().explain()} == {"default"}


@pytest.mark.parametrize(
    ("variable", "text"), [("PORT", "7040"), ("SERVICE", "x"), ("BIND_PORT", "7040"), ("SERVICE_HOSTS", "x")]
)
def test_unknown_environment_variable_is_rejected_even_if_it_resembles_a_kubernetes_variable(
    variable: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(f"ZHERO_{variable}", text)
    assert f"unknown environment variable ZHERO_{variable}: " in error_for()


def test_unknown_setting_in_a_file_gets_a_suggestion(project: Path) -> None:
    (project / "zhero.toml").write_text("max_job = 3\n")
    assert error_for() == f"unknown setting max_job ({project / 'zhero.toml'}): did you mean max_jobs?"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_windows_encodings_and_line_endings_are_accepted(encoding: str, line_end: str, project: Path) -> None:
    first, second, other = generate(), "ein Geheimnis für alle", project / "other"
    for file, lines in {
        project / "zhero.toml": ["# für den Laden", 'name = "büro"', "workers = 5", ""],
        project / "pyproject.toml": ["[project]", 'name = "shop"', ""],
        project / "keys": ["# für alle", first, second, ""],
    }.items():
        file.write_bytes(line_end.join(lines).encode(encoding))
        file.chmod(0o600)
    settings = resolve(secret_file=project / "keys")
    assert (settings.name, settings.workers, settings.secret) == ("büro", 5, Secret((first, second)))
    assert settings.cluster.startswith("shop-")
    public = make_key_file(other)
    other.write_bytes(line_end.join(other.read_text().splitlines()).encode(encoding))
    (project / "allowed").write_bytes(line_end.join(["# für alle", public]).encode(encoding))
    (project / "allowed").chmod(0o600)
    assert resolve(key_file=other, allow=["allowed"]).identity is not None


def test_unsupported_encoding_error_names_line_and_fix(project: Path) -> None:
    advice = "line 2 is not UTF-8: save the file as UTF-8"
    secret = project / "keys"
    secret.write_bytes("# one\nein Geheimnis für alle\n".encode("cp1252"))
    secret.chmod(0o600)
    assert error_for(secret_file=secret) == f"secret_file {secret} can't be read: {advice}"
    file = project / "zhero.toml"
    file.write_bytes('workers = 5\nname = "büro"\n'.encode("cp1252"))
    assert error_for() == f"cannot read settings from {file}: {advice}"


def test_unknown_setting_without_close_match_lists_valid_names(project: Path) -> None:
    (project / "zhero.toml").write_text("qqq = 3\n")
    assert "valid names are name, tasks, bind" in error_for()


@pytest.mark.parametrize("text", ["workers = ", "\udcff"])
def test_invalid_toml_error_names_the_file(text: str, project: Path) -> None:
    (project / "pyproject.toml").write_bytes(text.encode(errors="surrogateescape"))
    assert f"cannot read settings from {project / 'pyproject.toml'}: " in error_for()


@pytest.mark.parametrize("text", ["tool = 1", "[tool]\nzhero = 1"])
def test_pyproject_section_that_is_not_a_toml_table_is_rejected(text: str, project: Path) -> None:
    (project / "pyproject.toml").write_text(text)
    assert "must be a table" in error_for()


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [("id_ttl", "2h", 7200), ("history", "3d", 259_200), ("max_bytes", "256MiB", 2**28), ("max_payload", "2MB", 2e6)],
)
def test_every_source_accepts_units(
    name: str, text: str, value: float, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert getattr(zhero.Node([], **{name: text}).settings, name) == value
    with monkeypatch.context() as patch:
        patch.setenv(f"ZHERO_{name.upper()}", text)
        assert getattr(resolve(), name) == value
    (project / "pyproject.toml").write_text(f'[tool.zhero]\n{name} = "{text}"\n')
    assert getattr(resolve(), name) == value


def test_constructors_name_their_parameters_like_the_settings() -> None:
    assert inspect.signature(zhero.Node).parameters.keys() == {*SETTINGS, "middleware"}
    assert inspect.signature(zhero.Client).parameters.keys() - SETTINGS.keys() == {"timeout", "middleware"}


def test_list_setting_accepts_any_iterable() -> None:
    assert resolve(join=iter(["tcp://127.0.0.1:7040"])).join == ("tcp://127.0.0.1:7040",)


def test_client_timeout_must_be_a_duration() -> None:
    zhero.Client(timeout=timedelta(seconds=2))
    with pytest.raises(ConfigError, match="timeout = 'soon'"):
        zhero.Client(timeout="soon")
