"""Resolution of settings from arguments, the environment, the project file and defaults.

The first of these sources that has a setting wins, and is recorded as the setting's *origin*:

1. An argument of `Node`, `Client` or the command line. None counts as not given.
2. An environment variable, such as `ZHERO_WORKERS=4`. An empty string counts as not set.
3. The project file: `[tool.zhero]` in `pyproject.toml`, or `zhero.toml`. Its paths are relative to its folder.
4. The default.

An invalid value raises a `ConfigError` that names the setting, its origin and the valid values. An unknown name raises
too, so that a misspelled setting cannot silently fall back to its default.
"""

from __future__ import annotations

import dataclasses
import math
import os
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field, replace
from pathlib import Path
from typing import Any, NamedTuple, cast

from zhero._model.schema.limits import (
    BACKUPS_MAX,
    JOIN_TIMEOUT_MS,
    MEMBERS_MAX_COUNT,
    MIB,
    NAME_MAX_LENGTH,
    PAYLOAD_MAX_BYTES,
    PORT_COUNT,
    PROFILES,
    RUNNING_MAX_COUNT,
    SOLO_AFTER_MS,
    STUCK_AFTER_MS,
    SUCCESSOR_WAIT_MS,
    Limits,
)
from zhero._model.views.redaction import redact_keys
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import ConfigError
from zhero._system.lazy_dataclass import dataclass

from ..discovery.addresses import is_loopback
from ..discovery.cluster import Cluster
from ..discovery.directory import parse_endpoint
from ..discovery.files import can_create_files_in, decode_text, warn_about_other_spelling
from ..discovery.identity import Identity, read_identity
from ..discovery.project import PROJECT_FILES, ROOT, TITLE_MAX_LENGTH, Project, find_project
from ..discovery.secrets import Secret, read_secret_file
from . import fields
from .fields import JOURNAL_ROOT, InvalidSetting, Kind
from .process_kind import PREFIX, id_of_test_run, is_development_server, is_gunicorn, is_reloader, is_test
from .queues import WORKERS_MAX
from .size_defaults import HISTORY_BYTES, default_history_bytes, default_max_bytes

SECURITY_SETTINGS = ("secret", "secret_file", "insecure", "key_file")
WEB_VARIABLES = ("ZHERO_DASHBOARD_TOKEN", "ZHERO_METRICS_TOKEN")
"""Environment variables that `zhero.web` reads. They are not settings of a node."""
GUNICORN_CALL_WAIT_MS = 20_000
"""The longest time that a call in a gunicorn worker waits for a member, or for silent seeds without `solo_after`.

gunicorn kills a worker that is blocked for 30 seconds. A program that enqueues at startup would never start.
"""
DRAIN_S, DEVELOPMENT_DRAIN_S = 25.0, 1.0
"""The default of `drain_timeout`, and its default under a development server."""
DEVELOPMENT_ORIGIN = "the default under a development server"
DEPLOYMENT_SETTINGS = (
    "cluster",
    "join",
    "bind",
    "advertise",
    "nodes_per_host",
    "data_dir",
    "durability",
    "durable_disk",
)
"""The settings that a test run ignores if they come from the project file.

These settings would connect the tests to the cluster or the journal of the real application.
"""
_HOUR_S, _DAY_S, _TIB = 3600, 24 * 3600, 1024 * 1024 * MIB
_HISTORY_S = 7.0 * _DAY_S
_ENGINE = Limits()  # the engine's defaults


class Setting(NamedTuple):
    kind: Kind
    default: object
    description: str


def _setting(kind: Kind, default: object = None, *, about: str) -> Any:
    """Declare a field of `Settings` as a setting, which an argument, the environment and the project file can set."""
    return field(metadata={"setting": Setting(kind, default, about)})


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated settings of one process, as returned by `resolve`.

    The fields that use `_setting` are the settings. Their durations are in seconds.

    Attributes:
        identity: The keys that were read from `key_file` and `allow`.
        has_default_folder: Whether `data_dir` is the directory that zhero chooses, as with `data_dir="auto"`.
        project: The project that this process belongs to.
        title: The project's name in `pyproject.toml`, if it has one.
        origins: The source of each setting's value, by setting name.
    """

    identity: Identity | None
    has_default_folder: bool
    project: Project = field(repr=False)
    title: str | None = field(repr=False)
    origins: Mapping[str, str] = field(repr=False, compare=False)

    # Each setting is declared only here. After a change, run `python -m tests.reference_tables`, which writes the
    # manual's table and the keywords of `Node`.
    name: str = _setting(fields.LABEL, about="The display name of the node.")
    tasks: tuple[Path, ...] | None = _setting(fields.PATHS, about="The folders or files to load tasks from.")
    bind: str = _setting(
        fields.BIND, "tcp://127.0.0.1:0", about="The address that the node listens on. Port 0 picks a free port."
    )
    port_count: int = _setting(
        fields.integer(2, 2_000),
        PORT_COUNT,
        about="The size of the port range that begins at the port in `bind`. Nodes on one host that have the same "
        "`bind` take two ports each from this range.",
    )
    cluster: str = _setting(
        fields.CLUSTER, about="The name of the cluster. Nodes with the same cluster name work together."
    )
    workers: int = _setting(
        fields.integer(0, WORKERS_MAX),
        8,
        about="The number of jobs that this node runs concurrently. With 0, it leaves all jobs to other nodes.",
    )
    queues: Mapping[str, int] = _setting(
        fields.QUEUES,
        {},
        about='The named queues that this node serves, with the slots of each. The name "*" stands for all other '
        "queues. If set, `workers` is their sum.",
    )
    nodes_per_host: int | None = _setting(
        fields.or_unlimited(fields.integer(0, MEMBERS_MAX_COUNT)),
        about="How many processes with this setting are members on one host. The others are clients until a place is "
        "free: they run no jobs, and send every call to a member. With 0, this process is always a client. The "
        'default is "unlimited".',
    )
    backups: int = _setting(
        fields.integer(0, BACKUPS_MAX),
        _ENGINE.backups,
        about="The number of other members (0 to 2) that must have a replica of a job before it starts, if the "
        "cluster has that many. An enqueue call waits for them too, unless all members share a data directory.",
    )
    wait_for_replica: bool = _setting(
        fields.FLAG,
        False,
        about="Whether an enqueue call waits for the replicas even if all members share this node's data directory. "
        "By default, it then returns as soon as the journal has the job.",
    )
    accept_timeout: float = _setting(
        fields.duration(0.1, _HOUR_S),
        _ENGINE.accept_timeout_ms / 1000,
        about="How long an enqueue call waits for replication before it raises `NotAccepted`.",
    )
    join: tuple[str, ...] = _setting(
        fields.ENDPOINTS,
        (),
        about="The endpoints of the nodes to join. If a host name has several addresses, all of them are tried. If "
        "the list is empty, the node joins the nodes that the same user runs on this host.",
    )
    advertise: str | None = _setting(
        fields.ADVERTISE,
        about="The address at which peers reach this node, if it differs from `bind`, such as behind a proxy or in a "
        "container. Heartbeats use this port plus one. Port 0 stands for the ports that the node listens on.",
    )
    zone: str | None = _setting(
        fields.LABEL,
        about="The failure domain of this node, such as its machine or data centre. Replicas are kept in another zone "
        "if there is one, and otherwise on another host.",
    )
    profile: str = _setting(
        fields.choice(*PROFILES),
        "lan",
        about='The timing of failure detection: "fast", "lan" or "wan". It must be equal on all members.',
    )
    solo_after: float = _setting(
        fields.duration(0, _HOUR_S),
        _ENGINE.solo_after_ms / 1000,
        about="The time after which a node that reaches no peer works alone. Enqueue calls wait until then. The "
        "default is 30 with `join`, and otherwise 5.",
    )
    # The minimum ensures that a node is not declared dead when its event loop is blocked only briefly.
    stuck_after: float = _setting(
        fields.duration(2, _DAY_S),
        STUCK_AFTER_MS / 1000,
        about="How long the event loop may be blocked before peers declare this node dead.",
    )
    partition: str = _setting(
        fields.choice("available", "majority"),
        "available",
        about='The behaviour during a network partition. With "available", both sides keep working and a job may run '
        'on both. With "majority", only the larger side starts and accepts jobs, and enqueueing on the other '
        "side raises `NoMajority`. It must be equal on all members.",
    )
    quorum: int = _setting(
        fields.integer(0, MEMBERS_MAX_COUNT),
        _ENGINE.quorum,
        about='With `partition="majority"`, the number of members that must be able to reach each other. Use more '
        "than half of a fixed cluster size, or 0 for more than half of the member list.",
    )
    drain_timeout: float = _setting(
        fields.duration(0, _DAY_S),
        DRAIN_S,
        about="How long running jobs may take to finish when the node stops. Unless you set it, the node waits "
        "without a limit for a job that cannot restart. Under a development server, the default is 1.",
    )
    max_running: int = _setting(
        fields.integer(0, RUNNING_MAX_COUNT),
        0,
        about="The concurrency limit for all tasks in the whole cluster, or 0 for none. It must be equal on all "
        "members.",
    )
    max_jobs: int = _setting(
        fields.integer(1, 100_000_000),
        _ENGINE.jobs_max,
        about="The maximum number of unfinished and failed jobs on this node. An enqueue call raises `QueueFull` if "
        "it would exceed the limit, or if more than 95% of the limit is already in use.",
    )
    max_bytes: int = _setting(
        fields.size(1, _TIB),
        _ENGINE.jobs_max_bytes,
        about="The maximum total size in bytes of this node's unfinished jobs, results and failed jobs.",
    )
    max_payload: int = _setting(
        fields.size(1, PAYLOAD_MAX_BYTES),
        _ENGINE.payload_max_bytes,
        about="The maximum size in bytes of one job's arguments, and of its result.",
    )
    crash_delay: float = _setting(
        fields.duration(0.1, _HOUR_S),
        _ENGINE.crash_delay_ms / 1000,
        about="How long a job waits before it runs again, after two nodes have died while running it. Set it to more "
        "than the time that a killed node needs to return.",
    )
    id_ttl: float = _setting(
        fields.duration(1, 3650 * _DAY_S),
        _ENGINE.id_ttl_ms / 1000,
        about="How long a caller-supplied job id is remembered after the job finishes, and at least a minute. Until "
        "then, enqueuing the id of a job that has succeeded returns that job. It must be equal on all members.",
    )
    data_dir: Path | None = _setting(
        fields.DATA_DIR,
        about="The directory for the journals, which let jobs survive a restart. Each node uses the first free one of "
        'its subdirectories `0`, `1` and so on. The default, "auto", is `.zhero/CLUSTER` in the project, and "none" '
        "disables the journal.",
    )
    durability: str = _setting(
        fields.choice("auto", "memory", "process", "power"),
        "auto",
        about='The kind of failure that an accepted job survives. With "auto", it survives a power loss of any one '
        'host. With "power", it survives that of all hosts at once. With "process", the default in tests and '
        'development servers, it survives only the death of every process. With "memory", nothing is written to '
        "disk, and only its replicas protect it.",
    )
    durable_disk: bool = _setting(
        fields.FLAG,
        False,
        about="Whether the journal outlives this node, as on a persistent volume. Such nodes are preferred as the "
        "owner and as backups. The default is true for a node that has a journal and no `join` setting.",
    )
    history: float = _setting(
        fields.flag_or(fields.duration(0, 3650 * _DAY_S), _HISTORY_S),
        _HISTORY_S,
        about="How long finished jobs stay in the history file beside the journal. With 0 or false, the node keeps "
        "them only in memory, for their `result_ttl`.",
    )
    history_bytes: int = _setting(
        fields.size(MIB, _TIB), HISTORY_BYTES, about="The size limit of the history file, in bytes."
    )
    runtime_dir: Path | None = _setting(
        fields.PATH,
        about="The directory through which nodes on one host discover each other. The default is private to the user. "
        "Nodes that share a data directory also discover each other there.",
    )
    secret: Secret | None = _setting(
        fields.SECRET,
        about="The shared secret that peers and clients must have; see `zhero keygen`. To rotate it, give several, "
        "with the current one first: the node listens with the first secret and accepts all of them. The "
        "default is a per-user secret that works only on this host.",
    )
    secret_file: Path | None = _setting(fields.PATH, about="A file that contains the secrets, one per line.")
    insecure: bool = _setting(
        fields.FLAG,
        False,
        about="Whether to disable authentication and encryption. Anyone who reaches the node can then read and "
        "enqueue jobs. Use this only in a fully trusted network.",
    )
    key_file: Path | None = _setting(
        fields.PATH,
        about="A file with this node's own private key, from `zhero keygen --node`. Use it with `allow`, instead of a "
        "shared secret.",
    )
    allow: tuple[str, ...] = _setting(
        fields.PUBLIC_KEYS,
        (),
        about="With `key_file`, the public keys of all nodes and clients that may connect, or files with one key per "
        "line.",
    )

    def as_cluster(self) -> Cluster:
        """Return a `Cluster` object with the name, endpoints and credentials that are needed to join the cluster."""
        former: tuple[str, ...] = ()
        name_origin = name_warning = ""
        if is_reloader():
            name_origin = "the auto-reloader process of a development server has its own cluster"
        elif self.origins["cluster"] == "default" and is_test():
            name_origin = "a test run has its own cluster"
        elif self.origins["cluster"] == "default":
            former = tuple(dict.fromkeys(name for _, name in self.project.former_clusters(self.title)))
            name_origin = f"project {self.project.title(self.title)} in {self.project.deployment.path}"
            name_warning = self.project.warning
        data_dir, root = self.possible_data_dir(), self.project.deployment.root
        is_in_project = data_dir is not None and root != ROOT and Path(os.path.realpath(data_dir)).is_relative_to(root)
        owns_data_dir = self.has_default_folder or (is_in_project and not is_test())
        return Cluster(
            self.cluster,
            self.join,
            self.runtime_dir,
            self.secret,
            self.insecure,
            self.identity,
            former,
            name_origin,
            name_warning,
            data_dir,
            owns_data_dir,
        )

    def slots(self) -> list[Path]:
        """Return the directories in which this project's nodes may have stored journals, in numbered subfolders."""
        return [] if self.data_dir is None else [self.data_dir, *self.former_slots()]

    def possible_data_dir(self) -> Path | None:
        """Return the directory in which the cluster's nodes may keep journals, or None if a setting disables them."""
        if self.durability == "memory":
            return None
        # A test has no journal by default, although a node that it starts may have one.
        if self.data_dir is None and self.origins["data_dir"] == "default":
            return _cluster_root(self.project, self.cluster)
        return self.data_dir

    def with_possible_data_dir(self) -> Settings:
        """Return these settings with the data directory that the cluster's nodes use, if this process has none."""
        data_dir = self.possible_data_dir()
        return replace(self, data_dir=data_dir, has_default_folder=True) if data_dir and not self.data_dir else self

    def former_slots(self) -> list[Path]:
        """Return the directories that might still contain journals from earlier deployments of the application."""
        if not self.has_default_folder or is_test():
            return []
        # zhero 0.1.0 kept journals in the folder of each deployed release, and named the cluster after that folder.
        candidates = [(folder, self.cluster) for folder in self.project.deployment.releases]
        if self.origins["cluster"] == "default":
            candidates += self.project.former_clusters(self.title)
        paths = dict.fromkeys(folder / JOURNAL_ROOT / name for folder, name in candidates)
        # Nodes have used one of these while the project was not writable.
        paths.update(dict.fromkeys(root / self.cluster for root in _state_roots()))
        return [path for path in paths if path != self.data_dir and os.path.isdir(path)]

    @property
    def limits(self) -> Limits:
        """The limits that the engine must enforce."""
        solo_after_ms, is_default = math.ceil(self.solo_after * 1000), self.origins["solo_after"] == "default"
        return Limits(
            jobs_max=self.max_jobs,
            jobs_max_bytes=self.max_bytes,
            payload_max_bytes=self.max_payload,
            crash_delay_ms=math.ceil(self.crash_delay * 1000),
            id_ttl_ms=math.ceil(self.id_ttl * 1000),
            backups=self.backups,
            wait_for_replica=self.wait_for_replica,
            requests_syncs=self.durability == "auto",
            accept_timeout_ms=math.ceil(self.accept_timeout * 1000),
            # The longer default is for finding the cluster. A node that has found it need not wait as long for former
            # peers, which a container platform never brings back.
            solo_after_ms=SOLO_AFTER_MS if is_default else solo_after_ms,
            join_timeout_ms=solo_after_ms if self.join else None,
            join_call_wait_ms=GUNICORN_CALL_WAIT_MS if is_default and self.join and is_gunicorn() else None,
            keeps_ready_jobs=(self.origins["data_dir"], self.origins["durability"]) != ("default", "default"),
            successor_wait_ms=0 if is_test() else SUCCESSOR_WAIT_MS,
            majority=self.partition == "majority",
            quorum=self.quorum,
            is_development=is_development_server(),
        )

    def for_current_process(self) -> Settings:
        """Return these settings with the defaults that depend on the process in which the node starts."""
        # The default name contains the process id, which changes after a fork.
        current = replace(self, name=_default_name()) if self.origins["name"] == "default" else self
        if self.origins["drain_timeout"] != "default" or not is_development_server():
            return current
        origins = {**self.origins, "drain_timeout": DEVELOPMENT_ORIGIN}
        return replace(current, drain_timeout=DEVELOPMENT_DRAIN_S, origins=origins)

    def explain(self) -> list[tuple[str, object, str]]:
        """Return the name, value and origin of each setting, in display order."""
        return [(name, getattr(self, name), self.origins[name]) for name in SETTINGS]


SETTINGS: dict[str, Setting] = {
    item.name: item.metadata["setting"] for item in dataclasses.fields(Settings) if item.metadata
}
"""The declaration of each setting, in display order."""


def resolve_parameters(parameters: Mapping[str, object]) -> Settings:
    """Resolve the settings from the `locals()` of a constructor, whose parameters are named like the settings."""
    # The parameter `tasks` also takes objects, whereas the setting takes only paths.
    return resolve(**{name: parameters.get(name) for name in SETTINGS if name != "tasks"})


def resolve(**arguments: object) -> Settings:
    """Resolve and validate the settings of this process.

    Args:
        arguments: Explicit values, named like the fields of `Settings`. None counts as not given.

    Raises:
        ConfigError: A setting is unknown or invalid, or the project file is malformed. Secret keys in the message are
            redacted.
    """
    try:
        return _resolve(arguments)
    except ConfigError as error:
        message = str(error)
        redacted = redact_keys(message)
        if redacted == message:
            raise
        raise ConfigError(redacted) from None


def _resolve(arguments: Mapping[str, object]) -> Settings:
    config = _read_project()
    sources = [_arguments(arguments), _environment(), config.source]
    values, origins = _parse_sources(sources, _defaults(config))
    _choose_slots(values, origins, sources)
    if is_reloader():
        _isolate_reloader(values, origins)
    _choose_security(values, origins, sources)
    _require_journal(values, origins)
    _choose_journal(values, origins, config.project)
    _derive_defaults(values, origins)
    settings = Settings(**values, project=config.project, title=config.title, origins=origins)
    _require_majority_for_quorum(settings)
    _require_secret_for_remote_access(settings)
    _check_advertised_port(settings)
    return settings


def _parse_sources(sources: list[_SettingsSource], defaults: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the value and the origin of each setting, from the first source that has it or else from `defaults`."""
    values, origins = {**defaults}, dict.fromkeys(defaults, "default")
    for name, setting in SETTINGS.items():
        winner = next((source for source in sources if name in source.values), None)
        if winner is None:
            continue
        origins[name] = winner.origin(name)
        raw = winner.values[name]
        try:
            values[name] = setting.kind.parse(raw, winner.base)
        except InvalidSetting as error:
            value_text = "" if name == "secret" else f" = {raw!r}"
            raise ConfigError(f"{name}{value_text} ({origins[name]}): must be {error}") from None
        if isinstance(values[name], Path) and fields.is_doubtful_path(raw):
            keywords = ', and the only keywords are "auto" and "none"' if name == "data_dir" else ""
            given = redact_keys(f"{raw!r} ({origins[name]})")
            raise ConfigError(f"{name} = {given}: this does not look like a path{keywords}: begin a path with ./")
    return values, origins


def _choose_journal(values: dict[str, Any], origins: Mapping[str, str], project: Project) -> None:
    """Decide whether and where the node has a journal, and update `values`."""
    is_required = origins["durability"] != "default" and values["durability"] != "memory"
    is_on_by_default = origins["durability"] == "default" and (values["durable_disk"] or not is_test())
    if origins["data_dir"] == "default" and (is_required or is_on_by_default):
        values["data_dir"] = Path(JOURNAL_ROOT)
    if is_required and values["data_dir"] is None:
        raise ConfigError(
            f"durability = {values['durability']!r} ({origins['durability']}): this value requires a journal, but "
            f"data_dir ({origins['data_dir']}) disables the journal: remove `data_dir`, or set it to a folder"
        )
    values["has_default_folder"] = values["data_dir"] == Path(JOURNAL_ROOT)
    if values["has_default_folder"]:
        values["data_dir"] = _cluster_root(project, values["cluster"])


def _derive_defaults(values: dict[str, Any], origins: Mapping[str, str]) -> None:
    """Replace the defaults that depend on other settings."""
    data_dir = values["data_dir"]
    if origins["solo_after"] == "default" and values["join"]:
        values["solo_after"] = JOIN_TIMEOUT_MS / 1000
    if origins["durability"] == "default" and (is_test() or is_development_server()):
        values["durability"] = "process"
    if origins["max_bytes"] == "default":
        values["max_bytes"] = default_max_bytes(values["backups"])
    if origins["history_bytes"] == "default" and data_dir is not None:
        values["history_bytes"] = default_history_bytes(data_dir)
    if origins["durable_disk"] == "default":
        # A node with `join` may run in a container, whose disk vanishes with it.
        values["durable_disk"] = data_dir is not None and values["durability"] != "memory" and not values["join"]


def _require_majority_for_quorum(settings: Settings) -> None:
    if settings.quorum and settings.partition != "majority":
        raise ConfigError(
            f'quorum = {settings.quorum} ({settings.origins["quorum"]}): this setting requires partition = "majority"'
        )


def _choose_slots(values: dict[str, Any], origins: dict[str, str], sources: list[_SettingsSource]) -> None:
    """Let the first source that has `workers` or `queues` decide which of the two applies, and update `values`."""
    source = next((source for source in sources if source.values.keys() & {"workers", "queues"}), None)
    if source is None or not values["queues"]:
        return
    if "queues" not in source.values:
        values["queues"], origins["queues"] = {}, f"not used: workers is set ({origins['workers']})"
    elif "workers" in source.values:
        raise ConfigError(
            f"workers ({origins['workers']}) and queues ({origins['queues']}) are both set: remove `workers`, and give "
            'the name "*" its own slots if the node must also serve all other queues'
        )
    else:
        values["workers"], origins["workers"] = sum(values["queues"].values()), "the sum of queues"


def _require_journal(values: Mapping[str, Any], origins: Mapping[str, str]) -> None:
    """Raise `ConfigError` if `durable_disk` or a history file is configured while a setting disables the journal."""
    disabling = {"data_dir": None, "durability": "memory"}
    name = next((name for name, off in disabling.items() if origins[name] != "default" and values[name] == off), None)
    if name is None:
        return
    conflict = f"but {name} ({origins[name]}) disables the journal: remove one of the two settings"
    if values["durable_disk"]:
        raise ConfigError(
            f"durable_disk = true ({origins['durable_disk']}): this setting requires a journal, {conflict}"
        )
    given = next((name for name in ("history", "history_bytes") if origins[name] != "default"), None)
    # The auto-reloader's own node has no journal, whatever the settings are.
    if given and values["history"] and not is_reloader():
        raise ConfigError(
            f"{given} ({origins[given]}): the history is stored beside the journal, {conflict}, or set history = false"
        )


def _default_name() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"[-NAME_MAX_LENGTH:]


def _isolate_reloader(values: dict[str, Any], origins: dict[str, str]) -> None:
    """Change the settings so that this process has its own cluster, no journal and no workers.

    Call this function in the auto-reloader process of a development server.
    """
    # The reloader loads the application, but only its child process serves requests. Only that child may use the
    # configured port and journal, and run jobs.
    name = f"{values['cluster'][:TITLE_MAX_LENGTH]}-reloader-{os.getpid()}"
    values.update(cluster=name, join=(), bind="tcp://127.0.0.1:0", advertise=None, data_dir=None, durability="memory")
    values.update(workers=0, queues={}, durable_disk=False, nodes_per_host=None)
    origin = "ignored, because this process is the debug reloader of a development server"
    origins.update(dict.fromkeys((*DEPLOYMENT_SETTINGS, "workers"), origin))


def _state_roots() -> list[Path]:
    """Return the folders for the journals of projects that are not writable, in order of preference."""
    state_dirs = [
        Path(path)
        for name in ("STATE_DIRECTORY", "XDG_STATE_HOME")
        for path in os.environ.get(name, "").split(":")
        if path
    ]
    user_dir = Path(os.path.expanduser("~"))
    if os.path.isdir(user_dir):
        state_dirs.append(user_dir / ".local" / "state")
    return [path / "zhero" for path in state_dirs if path.is_absolute()]


def _cluster_root(project: Project, cluster: str) -> Path:
    """Return the directory that holds the numbered journals of a cluster."""
    folder = _journal_root(project) / cluster
    warn_about_other_spelling(folder)
    return folder


def _journal_root(project: Project) -> Path:
    """Return the folder in which the nodes of a project keep their journals.

    The first choice is a folder in the project that is kept when a new release is deployed. If that folder is not
    writable, the systemd or XDG state directory is used. The last choice is the folder of the current release.
    """
    for folder in (project.deployment.root / JOURNAL_ROOT, *_state_roots()):
        if can_create_files_in(folder):
            return folder
    return project.folder / JOURNAL_ROOT


def _defaults(config: _ProjectConfig) -> dict[str, Any]:
    cluster = config.project.cluster(config.title)
    return {
        **{name: setting.default for name, setting in SETTINGS.items()},
        "name": _default_name(),
        "cluster": f"{cluster}-test-{id_of_test_run()}" if is_test() else cluster,
        "identity": None,
    }


def _choose_security(values: dict[str, Any], origins: dict[str, str], sources: list[_SettingsSource]) -> None:
    """Decide which one of `secret`, `secret_file`, `insecure` and `key_file` applies, and update `values`.

    The sources are searched in order: arguments, environment, project file. The first source that has one of the four
    settings wins. If the winning setting names a file, the file is read.

    Raises:
        ConfigError: One source has two of the four settings, a file is invalid, or only one of `key_file` and `allow`
            is set.
    """
    for source in sources:
        configured = [name for name in SECURITY_SETTINGS if values[name] and origins[name] == source.origin(name)]
        if len(configured) > 1:
            conflict = " and ".join(f"{name} ({source.origin(name)})" for name in configured)
            raise ConfigError(f"{conflict} are both set: keep one of them")
        if configured:
            for name in SECURITY_SETTINGS:
                if name != configured[0]:
                    values[name] = False if name == "insecure" else None
                    origins[name] = f"not used: {configured[0]} is set"
            break
    if values["secret_file"] is not None:
        values["secret"] = read_secret_file(values["secret_file"])
        origins["secret"] = f"secret_file ({origins['secret_file']})"
    if values["key_file"] is not None:
        if not values["allow"]:
            raise ConfigError(
                f"key_file = {str(values['key_file'])!r} ({origins['key_file']}): this setting needs `allow` too. Set "
                "`allow` to the public keys of all "
                "nodes and clients, as `zhero keygen --node` prints them, or to a file that contains them"
            )
        values["identity"] = read_identity(values["key_file"], values["allow"])
    elif values["allow"] and origins["key_file"] == "default":
        raise ConfigError(
            f"allow ({origins['allow']}): this setting needs `key_file` too. Set `key_file` to the file with this "
            "node's private key, which `zhero keygen --node` creates"
        )


def _require_secret_for_remote_access(settings: Settings) -> None:
    """Raise `ConfigError` if other hosts can reach a node that has no secret, no key and no `insecure` flag."""
    if settings.insecure or settings.secret is not None or settings.identity is not None:
        return
    for name in ("bind", "advertise"):
        host, _ = parse_endpoint(getattr(settings, name) or "") or ("localhost", 0)
        if not is_loopback(host):
            raise ConfigError(
                f"{name} = {getattr(settings, name)!r} ({settings.origins[name]}): other hosts reach this address, and "
                "without a secret the node can authenticate only peers on this host. Give all nodes the same secret "
                "(create it with `zhero keygen`; set ZHERO_SECRET or secret_file), or, in a fully trusted network, set "
                "insecure = true"
            )


def _check_advertised_port(settings: Settings) -> None:
    """Raise `ConfigError` if `advertise` has a fixed port but `bind` picks a random port."""
    _, port = parse_endpoint(settings.bind) or ("", 0)
    _, advertised = parse_endpoint(settings.advertise or "") or ("", 0)
    # A proxy must know in advance to which port it forwards the advertised port.
    if advertised and not port:
        raise ConfigError(
            f"advertise = {settings.advertise!r} ({settings.origins['advertise']}): this address has a fixed port, "
            "but bind = "
            f"{settings.bind!r} picks any free port. Bind to a fixed port too, or use port 0 in `advertise`, which "
            "stands for the bound port"
        )


# --- sources of settings ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _SettingsSource:
    """The raw settings of one source. `origin` describes where one was set, and paths are relative to `base`."""

    values: Mapping[str, object]
    origin: Callable[[str], str]
    base: Path


@dataclass(frozen=True, slots=True)
class _ProjectConfig:
    """A project, with the name and the settings from its configuration file."""

    project: Project
    title: str | None
    source: _SettingsSource


def _arguments(arguments: Mapping[str, object]) -> _SettingsSource:
    _reject_unknown(arguments, SETTINGS, "argument")
    return _SettingsSource(
        {name: value for name, value in arguments.items() if value is not None}, lambda _: "argument", Path.cwd()
    )


def _environment() -> _SettingsSource:
    variables = {
        name: text for name, text in os.environ.items() if name.startswith(PREFIX) and not _is_service_link(name, text)
    }
    _reject_unknown(variables, [*(PREFIX + name.upper() for name in SETTINGS), *WEB_VARIABLES], "environment variable")
    values: dict[str, object] = {}
    for variable, text in variables.items():
        name = variable.removeprefix(PREFIX).lower()
        if text and variable not in WEB_VARIABLES:
            values[name] = SETTINGS[name].kind.from_text(text)
    return _SettingsSource(values, lambda name: PREFIX + name.upper(), Path.cwd())


def _is_service_link(variable: str, text: str) -> bool:
    """Return whether Kubernetes set this environment variable to describe a service, so that it is not a zhero setting.

    For example, a Kubernetes service named `zhero` adds the variable `ZHERO_SERVICE_HOST` to every container in its
    namespace.
    """
    if re.search(r"_SERVICE_(HOST|PORT(_\w+)?)$|_PORT_[0-9]+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?$", variable):
        return True
    return variable.endswith("_PORT") and "://" in text  # A person would set a bare port number.


def _read_project() -> _ProjectConfig:
    """Find the project and read its configuration file."""
    project = find_project()
    pyproject, zhero_toml = (project.folder / name for name in PROJECT_FILES)
    document = _read_toml(pyproject)
    title = _table(document, "project", pyproject).get("name")
    table = _table(_table(document, "tool", pyproject), "zhero", pyproject)
    origin = f"[tool.zhero] in {pyproject}"
    if os.path.isfile(zhero_toml):
        if table:
            raise ConfigError(f"there are settings both in {origin} and in {zhero_toml}: keep one of the two")
        table, origin = _read_toml(zhero_toml), str(zhero_toml)
    _reject_unknown(table, SETTINGS, "setting", f" ({origin})")
    if "secret" in table:
        raise ConfigError(
            f"`secret` must not be in {origin}, because other people can read that file: use ZHERO_SECRET or "
            "secret_file"
        )
    # Tests must not join the application that runs on the same machine, or use its journal.
    if is_test():
        table = {name: value for name, value in table.items() if name not in DEPLOYMENT_SETTINGS}
    return _ProjectConfig(
        project, title if isinstance(title, str) else None, _SettingsSource(table, lambda _: origin, project.folder)
    )


def _read_toml(file: Path) -> dict[str, Any]:
    try:
        text = decode_text(file.read_bytes())
        import tomllib  # Imported late: a project without such a file starts faster.

        return tomllib.loads(text)
    except FileNotFoundError:
        return {}
    except RecursionError:
        raise ConfigError(f"cannot read settings from {file}: its values are nested too deeply") from None
    except (OSError, ValueError) as error:  # Invalid TOML raises a ValueError too.
        raise ConfigError(f"cannot read settings from {file}: {error}") from error


def _table(parent: dict[str, Any], key: str, file: Path) -> dict[str, Any]:
    table = parent.get(key, {})
    if not isinstance(table, dict):
        raise ConfigError(f"{key} in {file} must be a table")
    return cast("dict[str, Any]", table)


def _reject_unknown(names: Iterable[str], known: Iterable[str], noun: str, location: str = "") -> None:
    known = list(known)
    for name in names:
        if name not in known:
            suggestion = closest_match(name, known)
            hint = f"did you mean {suggestion}?" if suggestion else f"valid names are {', '.join(known)}"
            raise ConfigError(f"unknown {noun} {name}{location}: {hint}")
