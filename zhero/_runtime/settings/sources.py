"""The sources of settings: arguments, the environment, the project file and defaults.

The first of these sources that has a setting wins, and is recorded as the setting's *origin*:

1. An argument of `Node`, `Client` or the command line. None counts as not given.
2. An environment variable, such as `ZHERO_WORKERS=4`. An empty string counts as not set.
3. The project file: `[tool.zhero]` in `pyproject.toml`, or `zhero.toml`. Its paths are relative to its folder.
4. The default.

An invalid value raises a `ConfigError` that names the setting, its origin and the valid values. An unknown name raises
too, so that a misspelled setting cannot silently fall back to its default.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, cast

from zhero._model.views.redaction import redact_keys
from zhero._system.diagnostics.spelling import closest_match
from zhero._system.errors import ConfigError
from zhero._system.lazy_dataclass import dataclass

from ..discovery.files import decode_text
from ..discovery.project import PROJECT_FILES, Project, find_project
from . import fields
from .fields import InvalidSetting
from .process_kind import PREFIX, is_test
from .settings import SETTINGS

WEB_VARIABLES = ("ZHERO_DASHBOARD_TOKEN", "ZHERO_METRICS_TOKEN")
"""Environment variables that `zhero.web` reads. They are not settings of a node."""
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


@dataclass(frozen=True, slots=True)
class Source:
    """The raw settings of one source. `origin` describes where one was set, and paths are relative to `base`."""

    values: Mapping[str, object]
    origin: Callable[[str], str]
    base: Path


@dataclass(frozen=True, slots=True)
class ProjectConfig:
    """A project, with the name and the settings from its configuration file."""

    project: Project
    title: str | None
    source: Source


def parse_sources(sources: list[Source], defaults: dict[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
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


def read_arguments(arguments: Mapping[str, object]) -> Source:
    _reject_unknown(arguments, SETTINGS, "argument")
    return Source(
        {name: value for name, value in arguments.items() if value is not None}, lambda _: "argument", Path.cwd()
    )


def read_environment() -> Source:
    variables = {
        name: text for name, text in os.environ.items() if name.startswith(PREFIX) and not _is_service_link(name, text)
    }
    _reject_unknown(variables, [*(PREFIX + name.upper() for name in SETTINGS), *WEB_VARIABLES], "environment variable")
    values: dict[str, object] = {}
    for variable, text in variables.items():
        name = variable.removeprefix(PREFIX).lower()
        if text and variable not in WEB_VARIABLES:
            values[name] = SETTINGS[name].kind.from_text(text)
    return Source(values, lambda name: PREFIX + name.upper(), Path.cwd())


def _is_service_link(variable: str, text: str) -> bool:
    """Return whether Kubernetes set this environment variable to describe a service, so that it is not a zhero setting.

    For example, a Kubernetes service named `zhero` adds the variable `ZHERO_SERVICE_HOST` to every container in its
    namespace.
    """
    if re.search(r"_SERVICE_(HOST|PORT(_\w+)?)$|_PORT_[0-9]+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?$", variable):
        return True
    return variable.endswith("_PORT") and "://" in text  # A person would set a bare port number.


def read_project() -> ProjectConfig:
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
    return ProjectConfig(
        project, title if isinstance(title, str) else None, Source(table, lambda _: origin, project.folder)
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
