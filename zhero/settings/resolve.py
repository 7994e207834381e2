"""What a user sets, and where it was set; `readers` say whether it is right.

A setting is looked for in this order; the first place that has it wins, and is remembered as its *origin*:

    1. an argument (of `Node`, `Client` or the command line); None is as good as not given
    2. the environment: `ZHERO_WORKERS=4`; an empty text is as good as not set
    3. the project: `[tool.zhero]` in `pyproject.toml`, or `zhero.toml`
    4. the default

Which project that is, and what it is called, `cluster.project` tells. Paths in its file are relative to its folder.

A journal is kept where nobody has said anything about it, too: in a folder that outlives the releases of the project,
or among the user's own files where that one can't be written. But `is_journal_optional` then: it never makes a node
worse than one without. There is none in a test run, and where it is not known which program this is.

The tests of an application must not become part of it where it runs on the same machine. So in a test run (`is_test`)
what the project's file says about neighbours and journals (`OF_THE_APPLICATION`) does not hold, and the cluster is that
process's own, unless an argument or the environment names one. The parent of a debug reloader, which loads the
application and serves nothing, is alone and runs no job, whatever anybody says.

All that is wrong is a `ConfigError` that names setting, origin and what would be right. An unknown name is an error
too, with the nearest known one: a misspelt setting must not be silently the default.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field, replace
from pathlib import Path
from typing import Any, cast

from ..cluster.addresses import is_loopback
from ..cluster.cluster import Cluster
from ..cluster.directory import address_of
from ..cluster.identity import Identity, read_identity
from ..cluster.project import FILES, TITLE_MAX_LENGTH, Project, find_project
from ..cluster.secrets import Secret, read_secret_file
from ..cluster.text_files import decoded
from ..core.lazy_dataclass import dataclass
from ..core.limits import HEIR_WAIT_MS, NAME_MAX_LENGTH, STUCK_AFTER_MS, Limits
from ..errors import ConfigError
from ..spelling import nearest
from ..views.redaction import without_keys
from .fields import FROM_TEXT, READERS, SLOTS, Wrong, is_service_link
from .process_kind import id_of_test_run, is_reloader, is_test

PREFIX = "ZHERO_"
PROTECTION = ("secret", "secret_file", "insecure", "key_file")
WEB_VARIABLES = ("ZHERO_DASHBOARD_TOKEN", "ZHERO_METRICS_TOKEN")
"""Environment variables that `zhero.web` reads. They are not settings of a node."""
JOURNAL_WAIT_MS = 1_000
"""How long an enqueue waits for the disk under a journal that nobody has asked for."""
OF_THE_APPLICATION = ("cluster", "join", "bind", "advertise", "data_dir", "durability")
"""Settings in the project's file that a test run does not take."""


@dataclass(frozen=True, slots=True)
class Settings:
    """All settings of one process, checked. `resolve` makes them.

    Attributes:
        name: of the node, for people.
        tasks: folders or files to load tasks from; None: not said.
        bind: where the node listens; port 0: a free one.
        cluster: nodes with the same one work together.
        workers: jobs run at once here; 0: none, others run them.
        backups: copies of each job at other members before it is accepted, as far as there are others.
        accept_timeout: seconds that an enqueue waits for these copies.
        join: endpoints of nodes to reach, also with names (each address of one is tried); empty: those of this user on
            this host.
        advertise: where others reach this node, if that is not where it is bound (a proxy, a container's host); its
            beats one port above. Port 0: the ports that are bound.
        profile: how fast members notice things: "fast", "lan" or "wan". All members need the same.
        solo_after: seconds after which a node whose neighbours do not answer works alone; till then enqueues wait.
        stuck_after: seconds without a turn of the event loop after which others give this node up.
        partition: what happens in a network that falls apart: "available", both sides work on, and a job may run on
            both; or "majority", only the larger side starts and accepts anything. All members need the same.
        quorum: with "majority", so many members have to see one another: more than half of a cluster of fixed size;
            0: more than half of those that were here.
        drain_timeout: seconds that running jobs get to finish when the node stops.
        max_running: jobs of all tasks that run at once in the whole cluster; 0: any number. All members need the same.
        max_jobs: live jobs that are held; beyond it, or once more than 95 % of it are, `QueueFull`.
        max_bytes: bytes of their params; the same.
        max_payload: bytes of one job's params, and of its result.
        id_ttl: seconds for which an id of the caller's own is remembered after its job has ended: till then the same id
            is the same job.
        data_dir: where the journal is kept; None: there is none. Default: in the project.
        durability: what an accepted job survives: "memory", "process" or "power".
        runtime_dir: where nodes find one another; None: the user's own place.
        secret: keeps out whoever does not hold it; several: the first is listened with, all are let in. None: that of
            the user on this host, and only this host reaches the node.
        secret_file: it stands there, one a line.
        insecure: no secret and no encryption: whoever reaches the node can read and enqueue.
        key_file: holds a key of this node's own, in place of a secret.
        allow: public keys of all that may take part then, or files with one a line.
        identity: what these two say, read.
        takes_a_slot: the journal is kept below `data_dir`, in the first free place: that is "auto".
        is_journal_optional: nobody has asked for one: the node works on without where there can't be one, and never
            refuses a job, or lets one wait for long, for its sake.
        project: which program this is; `title`: what its file calls it.
        origins: setting -> where it was set.
    """

    name: str
    tasks: tuple[Path, ...] | None
    bind: str
    cluster: str
    workers: int
    backups: int
    accept_timeout: float
    join: tuple[str, ...]
    advertise: str | None
    profile: str
    solo_after: float
    stuck_after: float
    partition: str
    quorum: int
    drain_timeout: float
    max_running: int
    max_jobs: int
    max_bytes: int
    max_payload: int
    id_ttl: float
    data_dir: Path | None
    durability: str
    runtime_dir: Path | None
    secret: Secret | None
    secret_file: Path | None
    insecure: bool
    key_file: Path | None
    allow: tuple[str, ...]
    identity: Identity | None
    takes_a_slot: bool
    is_journal_optional: bool
    project: Project = field(repr=False)
    title: str | None = field(repr=False)
    origins: Mapping[str, str] = field(repr=False, compare=False)

    def as_cluster(self) -> Cluster:
        """Who belongs together, as these settings have it."""
        former: tuple[str, ...] = ()
        why = doubt = ""
        if is_reloader():
            why = "the parent of a debug reloader is alone"
        elif self.origins["cluster"] == "default" and is_test():
            why = "a test run is alone"
        elif self.origins["cluster"] == "default":
            former = tuple(dict.fromkeys(name for _, name in self.project.former(self.title)))
            why, doubt = f"project {self.project.title(self.title)} in {self.project.site.path}", self.project.doubt
        protection = self.secret, self.insecure, self.identity
        return Cluster(self.cluster, self.join, self.runtime_dir, *protection, former, why, doubt)

    def slots(self) -> list[Path]:
        """Directories in which nodes of this project may have left their journals, where this one takes a slot."""
        return [self.data_dir, *self.former_slots()] if self.takes_a_slot and self.data_dir is not None else []

    def former_slots(self) -> list[Path]:
        """Directories in which nodes of earlier releases may have left their journals, where this one takes a slot.

        zhero 0.1.0 kept them in the folder of the release, and called the cluster after that one.
        """
        if not self.takes_a_slot or is_test():
            return []
        named = [(folder, self.cluster) for folder in self.project.site.releases]
        if self.origins["cluster"] == "default":
            named += self.project.former(self.title)
        found = dict.fromkeys(folder / SLOTS / name for folder, name in named)
        return [it for it in found if it != self.data_dir and it.is_dir()]

    @property
    def limits(self) -> Limits:
        """What an engine has to keep to."""
        return Limits(
            jobs_max=self.max_jobs,
            jobs_max_bytes=self.max_bytes,
            payload_max_bytes=self.max_payload,
            id_ttl_ms=math.ceil(self.id_ttl * 1000),
            backups=self.backups,
            accept_timeout_ms=math.ceil(self.accept_timeout * 1000),
            solo_after_ms=math.ceil(self.solo_after * 1000),
            journal_wait_ms=JOURNAL_WAIT_MS if self.is_journal_optional else 0,
            heir_wait_ms=0 if is_test() else HEIR_WAIT_MS,
            majority=self.partition == "majority",
            quorum=self.quorum,
        )

    def renamed(self) -> Settings:
        """The same in the process that asks, maybe a fork of the one that read them: a default name is its own."""
        return replace(self, name=_default_name()) if self.origins["name"] == "default" else self

    def explain(self) -> list[tuple[str, object, str]]:
        """Each setting with its value and its origin, in a fixed order."""
        return [(name, getattr(self, name), self.origins[name]) for name in READERS]


def resolve(**given: object) -> Settings:
    """The settings of this process.

    Args:
        given: arguments by the names of `Settings`; None: not given.

    Raises:
        ConfigError: an unknown setting, a value that can't be, or a file that makes no sense. No key is in its text.
    """
    try:
        return _resolve(given)
    except ConfigError as error:
        told = str(error)
        shown = without_keys(told)
        if shown == told:
            raise
        raise ConfigError(shown) from None


def _resolve(given: Mapping[str, object]) -> Settings:
    project = _read_project()
    sources = [_arguments(given), _environment(), project.source]
    values: dict[str, Any] = _defaults(project)
    origins = dict.fromkeys(values, "default")
    for name, read in READERS.items():
        found = next((source for source in sources if name in source.values), None)
        if found is None:
            continue
        origins[name] = found.origin(name)
        raw = found.values[name]
        try:
            values[name] = read(name, raw, found.base)
        except Wrong as wrong:
            shown = "" if name == "secret" else f" = {raw!r}"
            raise ConfigError(f"{name}{shown} ({origins[name]}): must be {wrong}") from None
    if is_reloader():
        _be_alone(values, origins)
    _choose_protection(values, origins, sources)
    is_asked_for = origins["durability"] != "default" and values["durability"] != "memory"
    is_optional = origins["data_dir"] == origins["durability"] == "default" and not (is_test() or project.it.doubt)
    if is_optional or (is_asked_for and origins["data_dir"] == "default"):
        values["data_dir"] = Path(SLOTS)
    takes_a_slot = values["data_dir"] == Path(SLOTS)
    if takes_a_slot:
        values["data_dir"] = _journals_of(project.it) / values["cluster"]
    if values["data_dir"] is None and is_asked_for:
        raise ConfigError(
            f"durability = {values['durability']!r} ({origins['durability']}): needs a place for the journal, and "
            f"data_dir ({origins['data_dir']}) says that there is none: leave that out, or name one"
        )
    if values["quorum"] and values["partition"] != "majority":
        raise ConfigError(f'quorum = {values["quorum"]} ({origins["quorum"]}): goes with partition = "majority" only')
    settings = Settings(
        **values,
        takes_a_slot=takes_a_slot,
        is_journal_optional=is_optional,
        project=project.it,
        title=project.title,
        origins=origins,
    )
    _refuse_open_door(settings)
    _refuse_unknown_port(settings)
    return settings


def _default_name() -> str:
    return f"{socket.gethostname()}-{os.getpid()}"[-NAME_MAX_LENGTH:]


def _be_alone(values: dict[str, Any], origins: dict[str, str]) -> None:
    """For a process beside the application: its port and its journal are those of others, and so are the jobs."""
    name = f"{values['cluster'][:TITLE_MAX_LENGTH]}-reloader-{os.getpid()}"
    values.update(cluster=name, join=(), bind="tcp://127.0.0.1:0", advertise=None, data_dir=None, durability="memory")
    values["workers"] = 0
    origins.update(dict.fromkeys((*OF_THE_APPLICATION, "workers"), "not used: this is the parent of a debug reloader"))


def _journals_of(project: Project) -> Path:
    """Where the nodes of a project keep their journals.

    In the folder that outlives its releases; where this user can't write there, among the files that are the user's own
    (as XDG has them, or the service's as systemd does); else in the release.
    """
    own = [
        Path(it) for name in ("STATE_DIRECTORY", "XDG_STATE_HOME") for it in os.environ.get(name, "").split(":") if it
    ]
    home = Path(os.path.expanduser("~"))
    if home.is_dir():
        own.append(home / ".local" / "state")
    for folder in (project.site.root / SLOTS, *(it / "zhero" for it in own if it.is_absolute())):
        there = next(it for it in (folder, *folder.parents) if it.exists())
        if os.access(there, os.W_OK | os.X_OK):
            return folder
    return project.folder / SLOTS


def _defaults(project: _Found) -> dict[str, Any]:
    limits = Limits()
    name = project.it.cluster(project.title)
    return {
        "name": _default_name(),
        "tasks": None,
        "bind": "tcp://127.0.0.1:0",
        "cluster": f"{name}-test-{id_of_test_run()}" if is_test() else name,
        "workers": 8,
        "backups": limits.backups,
        "accept_timeout": limits.accept_timeout_ms / 1000,
        "join": (),
        "advertise": None,
        "profile": "lan",
        "solo_after": limits.solo_after_ms / 1000,
        "stuck_after": STUCK_AFTER_MS / 1000,
        "partition": "available",
        "quorum": limits.quorum,
        "drain_timeout": 25.0,
        "max_running": 0,
        "max_jobs": limits.jobs_max,
        "max_bytes": limits.jobs_max_bytes,
        "max_payload": limits.payload_max_bytes,
        "id_ttl": limits.id_ttl_ms / 1000,
        "data_dir": None,
        "durability": "process",
        "runtime_dir": None,
        "secret": None,
        "secret_file": None,
        "insecure": False,
        "key_file": None,
        "allow": (),
        "identity": None,
    }


def _choose_protection(values: dict[str, Any], origins: dict[str, str], sources: list[_Source]) -> None:
    """A secret, a file with it, or none: the first place that says one of them decides, and may say one only.

    Raises:
        ConfigError: it says two, or the file can't be.
    """
    for source in sources:
        said = [name for name in PROTECTION if values[name] and origins[name] == source.origin(name)]
        if len(said) > 1:
            told = " and ".join(f"{name} ({source.origin(name)})" for name in said)
            raise ConfigError(f"{told} are both set: keep one of them")
        if said:
            for name in PROTECTION:
                if name != said[0]:
                    values[name] = False if name == "insecure" else None
                    origins[name] = f"not used: {said[0]} is set"
            break
    if values["secret_file"] is not None:
        values["secret"] = read_secret_file(values["secret_file"])
        origins["secret"] = f"secret_file ({origins['secret_file']})"
    if values["key_file"] is not None:
        if not values["allow"]:
            raise ConfigError(
                f"key_file = {str(values['key_file'])!r} ({origins['key_file']}): needs allow: the public keys of all "
                "nodes and clients, as `zhero keygen --node` prints them, or a file with them"
            )
        values["identity"] = read_identity(values["key_file"], values["allow"])
    elif values["allow"] and origins["key_file"] == "default":
        raise ConfigError(
            f"allow ({origins['allow']}): needs key_file, a key of this node's own: `zhero keygen --node`"
        )


def _refuse_open_door(settings: Settings) -> None:
    if settings.insecure or settings.secret is not None or settings.identity is not None:
        return
    for name in ("bind", "advertise"):
        host, _ = address_of(getattr(settings, name) or "") or ("localhost", 0)
        if not is_loopback(host):
            raise ConfigError(
                f"{name} = {getattr(settings, name)!r} ({settings.origins[name]}): other hosts reach this address, and "
                "without a secret only nodes of this host can be told from strangers. Give all nodes one secret "
                "(`zhero keygen` makes it; ZHERO_SECRET or secret_file), or, in a network that you trust wholly, set "
                "insecure = true"
            )


def _refuse_unknown_port(settings: Settings) -> None:
    """Nobody can lead a port to one that is chosen only at the start."""
    _, port = address_of(settings.bind) or ("", 0)
    _, advertised = address_of(settings.advertise or "") or ("", 0)
    if advertised and not port:
        raise ConfigError(
            f"advertise = {settings.advertise!r} ({settings.origins['advertise']}): names a port, and bind = "
            f"{settings.bind!r} takes any free one. Bind to a port too, or advertise port 0: the one that is bound"
        )


# --- where settings come from -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Source:
    """Settings from one place. `origin`: what people call it, by setting; `base`: what its paths are relative to."""

    values: Mapping[str, object]
    origin: Callable[[str], str]
    base: Path


@dataclass(frozen=True, slots=True)
class _Found:
    """A project and what its file says."""

    it: Project
    title: str | None
    source: _Source


def _arguments(given: Mapping[str, object]) -> _Source:
    _refuse_unknown(given, READERS, "argument")
    return _Source(
        {name: value for name, value in given.items() if value is not None}, lambda _: "argument", Path.cwd()
    )


def _environment() -> _Source:
    found = {
        name: text for name, text in os.environ.items() if name.startswith(PREFIX) and not is_service_link(name, text)
    }
    _refuse_unknown(found, [*(PREFIX + name.upper() for name in READERS), *WEB_VARIABLES], "environment variable")
    values: dict[str, object] = {}
    for variable, text in found.items():
        name = variable.removeprefix(PREFIX).lower()
        if text and variable not in WEB_VARIABLES:
            values[name] = FROM_TEXT.get(READERS[name], str)(text)
    return _Source(values, lambda name: PREFIX + name.upper(), Path.cwd())


def _read_project() -> _Found:
    """The project, with what its file holds."""
    project = find_project()
    pyproject, own = (project.folder / name for name in FILES)
    told = _read_toml(pyproject)
    title = _table(told, "project", pyproject).get("name")
    table = _table(_table(told, "tool", pyproject), "zhero", pyproject)
    origin = f"[tool.zhero] in {pyproject}"
    if os.path.isfile(own):
        if table:
            raise ConfigError(f"settings stand both in {origin} and in {own}: keep one of the two")
        table, origin = _read_toml(own), str(own)
    _refuse_unknown(table, READERS, "setting", f" ({origin})")
    if "secret" in table:
        raise ConfigError(f"secret stands in {origin}, which others read: set ZHERO_SECRET, or name a secret_file")
    if is_test():
        table = {name: value for name, value in table.items() if name not in OF_THE_APPLICATION}
    return _Found(project, title if isinstance(title, str) else None, _Source(table, lambda _: origin, project.folder))


def _read_toml(file: Path) -> dict[str, Any]:
    try:
        text = decoded(file.read_bytes())
        import tomllib  # here, as a start without such a file need not wait for it

        return tomllib.loads(text)
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:  # bad TOML is a ValueError, too
        raise ConfigError(f"can't read settings from {file}: {error}") from error


def _table(of: dict[str, Any], key: str, file: Path) -> dict[str, Any]:
    found = of.get(key, {})
    if not isinstance(found, dict):
        raise ConfigError(f"{key} in {file} must be a table")
    return cast("dict[str, Any]", found)


def _refuse_unknown(found: Iterable[str], known: Iterable[str], what: str, where: str = "") -> None:
    known = list(known)
    for name in found:
        if name not in known:
            near = nearest(name, known)
            hint = f"did you mean {near}?" if near else f"there are {', '.join(known)}"
            raise ConfigError(f"unknown {what} {name}{where}: {hint}")
