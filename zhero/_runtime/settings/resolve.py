"""Resolve the settings: read their sources, derive the defaults that depend on others, and refuse conflicts."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from zhero._model.schema.limits import (
    JOIN_TIMEOUT_MS,
)
from zhero._model.views.redaction import redact_keys
from zhero._system.errors import ConfigError

from ..discovery.addresses import is_loopback
from ..discovery.directory import parse_endpoint
from ..discovery.identity import read_identity
from ..discovery.project import TITLE_MAX_LENGTH, Project
from ..discovery.secrets import read_secret_file
from .defaults import cluster_root, default_history_bytes, default_max_bytes
from .fields import JOURNAL_ROOT
from .process_kind import id_of_test_run, is_development_server, is_reloader, is_test
from .settings import SETTINGS, Settings, default_name
from .sources import (
    DEPLOYMENT_SETTINGS,
    ProjectConfig,
    Source,
    parse_sources,
    read_arguments,
    read_environment,
    read_project,
)

SECURITY_SETTINGS = ("secret", "secret_file", "insecure", "key_file")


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
    config = read_project()
    sources = [read_arguments(arguments), read_environment(), config.source]
    values, origins = parse_sources(sources, _defaults(config))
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
        values["data_dir"] = cluster_root(project, values["cluster"])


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


def _choose_slots(values: dict[str, Any], origins: dict[str, str], sources: list[Source]) -> None:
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


def _defaults(config: ProjectConfig) -> dict[str, Any]:
    cluster = config.project.cluster(config.title)
    return {
        **{name: setting.default for name, setting in SETTINGS.items()},
        "name": default_name(),
        "cluster": f"{cluster}-test-{id_of_test_run()}" if is_test() else cluster,
        "identity": None,
    }


def _choose_security(values: dict[str, Any], origins: dict[str, str], sources: list[Source]) -> None:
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
