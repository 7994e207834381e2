"""The settings of a node or a client, each with its kind, its default and its description."""

from __future__ import annotations

import dataclasses
import math
import os
import socket
from collections.abc import Mapping
from dataclasses import field, replace
from pathlib import Path
from typing import Any, NamedTuple

from zhero._model.schema.limits import (
    BACKUPS_MAX,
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
from zhero._system.lazy_dataclass import dataclass

from ..discovery.cluster import Cluster
from ..discovery.identity import Identity
from ..discovery.project import ROOT, Project
from ..discovery.secrets import Secret
from . import fields
from .defaults import HISTORY_BYTES, cluster_root, state_roots
from .fields import JOURNAL_ROOT, WORKERS_MAX, Kind
from .process_kind import is_development_server, is_gunicorn, is_reloader, is_test

GUNICORN_CALL_WAIT_MS = 20_000
"""The longest time that a call in a gunicorn worker waits for a member, or for silent seeds without `solo_after`.

gunicorn kills a worker that is blocked for 30 seconds. A program that enqueues at startup would never start.
"""
DRAIN_S, DEVELOPMENT_DRAIN_S = 25.0, 1.0
"""The default of `drain_timeout`, and its default under a development server."""
DEVELOPMENT_ORIGIN = "the default under a development server"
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
        about="The size of the port range that begins at `bind`. Each node on the host takes two ports from it.",
    )
    cluster: str = _setting(fields.CLUSTER, about="Nodes with the same cluster name work together.")
    workers: int = _setting(
        fields.integer(0, WORKERS_MAX),
        8,
        about="How many jobs this node runs concurrently. With 0, it runs none.",
    )
    queues: Mapping[str, int] = _setting(
        fields.QUEUES,
        {},
        about='The named queues that this node serves, with the slots of each. The name "*" stands for all other '
        "queues. If set, `workers` is their sum.",
    )
    nodes_per_host: int | None = _setting(
        fields.or_unlimited(fields.integer(0, MEMBERS_MAX_COUNT)),
        about='How many processes with this setting are members on one host, or "unlimited". The others are clients, '
        "which run no jobs, until a place is free. With 0, this process is always a client.",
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
        about="Whether an enqueue call waits for the replicas even if all members share a data directory.",
    )
    accept_timeout: float = _setting(
        fields.duration(0.1, _HOUR_S),
        _ENGINE.accept_timeout_ms / 1000,
        about="How long an enqueue call waits for replication before it raises `NotAccepted`.",
    )
    join: tuple[str, ...] = _setting(
        fields.ENDPOINTS,
        (),
        about="The endpoints of the nodes to join. All addresses of a host name are tried. Without any, the node "
        "joins those of the same user on this host.",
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
        about='The timing of failure detection: "fast", "lan" or "wan". Equal on all members.',
    )
    solo_after: float = _setting(
        fields.duration(0, _HOUR_S),
        _ENGINE.solo_after_ms / 1000,
        about="The time after which a node that reaches no peer works alone. Enqueue calls wait until then.",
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
        about='With "available", both sides of a network partition keep working, and a job may run on both. With '
        '"majority", only the larger side starts and accepts jobs. Equal on all members.',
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
        "without a limit for a job that cannot restart.",
    )
    max_running: int = _setting(
        fields.integer(0, RUNNING_MAX_COUNT),
        0,
        about="The concurrency limit for all tasks in the cluster, or 0 for none. Equal on all members.",
    )
    max_jobs: int = _setting(
        fields.integer(1, 100_000_000),
        _ENGINE.jobs_max,
        about="The maximum number of unfinished and failed jobs on this node. Enqueue calls raise `QueueFull` above "
        "95% of it.",
    )
    max_bytes: int = _setting(
        fields.size(1, _TIB),
        _ENGINE.jobs_max_bytes,
        about="The maximum size of this node's unfinished jobs, results and failed jobs.",
    )
    max_payload: int = _setting(
        fields.size(1, PAYLOAD_MAX_BYTES),
        _ENGINE.payload_max_bytes,
        about="The maximum size of one job's arguments, and of its result.",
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
        about="How long a custom job id is remembered after the job finishes, and at least a minute. Equal on all "
        "members.",
    )
    data_dir: Path | None = _setting(
        fields.DATA_DIR,
        about='The directory for the journals. Each node uses its first free subdirectory: `0`, `1` and so on. "auto" '
        'is `.zhero/CLUSTER` in the project, and "none" disables the journal.',
    )
    durability: str = _setting(
        fields.choice("auto", "memory", "process", "power"),
        "auto",
        about='What an accepted job survives. "auto": a power loss of any one host. "power": that of all hosts at '
        'once. "process": only the death of every process. With "memory", only replicas protect it.',
    )
    durable_disk: bool = _setting(
        fields.FLAG,
        False,
        about="Whether the journal outlives this node, as on a persistent volume. Such nodes are preferred as the "
        "owner and as backups.",
    )
    history: float = _setting(
        fields.flag_or(fields.duration(0, 3650 * _DAY_S), _HISTORY_S),
        _HISTORY_S,
        about="How long finished jobs stay in the history file. 0 or false disables it.",
    )
    history_bytes: int = _setting(fields.size(MIB, _TIB), HISTORY_BYTES, about="The size limit of the history file.")
    runtime_dir: Path | None = _setting(
        fields.PATH,
        about="The directory through which nodes on one host discover each other, as they also do through a shared "
        "data directory.",
    )
    secret: Secret | None = _setting(
        fields.SECRET,
        about="The shared secret, from `zhero keygen`. To rotate it, give several, with the current one first. The "
        "default works only for this user on this host.",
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
            return cluster_root(self.project, self.cluster)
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
        paths.update(dict.fromkeys(root / self.cluster for root in state_roots()))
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
        current = replace(self, name=default_name()) if self.origins["name"] == "default" else self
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


def default_name() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"[-NAME_MAX_LENGTH:]
