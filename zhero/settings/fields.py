"""Validation of individual settings.

Each setting has a *validator*: a function that takes the setting's name, its raw value and a base directory for
relative paths. It returns the normalized value, or raises `InvalidSetting`. Environment variables are strings, so
`ENV_PARSERS` first converts them to numbers, booleans and lists.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from datetime import timedelta
from pathlib import Path
from types import UnionType
from typing import Any, cast

from ..cluster.addresses import is_ip
from ..cluster.directory import ANY_HOST, PORT_MAX, parse_endpoint
from ..cluster.identity import PUBLIC_PREFIX
from ..cluster.secrets import SECRETS_MAX_COUNT, Secret, unmet_requirement
from ..core.limits import BOUNDS, CLUSTER_PATTERN, NAME_MAX_LENGTH, PROFILES
from ..core.schema.queues import QUEUES_MAX_COUNT
from .queues import parse_queues
from .sizes import parse_size

AUTO, NO_DATA = "auto", "none"
"""The special values of the `data_dir` setting.

"auto" selects the first journal folder in the project that no other node is using. "none" disables the journal.
"""
JOURNAL_ROOT = ".zhero"
"""The folder in a project that holds the journals of its nodes, with one subfolder for each cluster."""
PARTITIONS = ("available", "majority")
DURABILITIES = ("memory", "process", "power")
JOIN_MAX_COUNT = 100
HISTORY_S = 7 * 24 * 3600.0
"""The default retention period of the job history."""
STUCK_AFTER_BOUNDS_S = (2, 24 * 3600)
"""The minimum and maximum of the setting `stuck_after`, in seconds.

The minimum ensures that a node is not declared dead when its event loop is blocked only briefly.
"""


class InvalidSetting(Exception):
    """An error for an invalid setting.

    The message describes a valid value, such as "a path". It completes the sentence "<setting> must be ...".
    """


def _label(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw.isprintable() and raw == raw.strip() and 0 < len(raw) <= NAME_MAX_LENGTH:
        return raw
    raise InvalidSetting(f"a string of 1 to {NAME_MAX_LENGTH} printable characters, without leading or trailing spaces")


def _cluster(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and re.fullmatch(CLUSTER_PATTERN, raw):
        return raw
    raise InvalidSetting(f"1 to {NAME_MAX_LENGTH} characters from A-Z a-z 0-9 . _ -, starting with a letter or digit")


def _integer(name: str, raw: object, base: Path) -> int:
    minimum, maximum = BOUNDS[name]
    if isinstance(raw, int) and not isinstance(raw, bool) and minimum <= raw <= maximum:
        return raw
    raise InvalidSetting(f"a whole number from {minimum} to {maximum}")


def _seconds(name: str, raw: object, base: Path) -> float:
    minimum, maximum = BOUNDS.get(name, STUCK_AFTER_BOUNDS_S)
    seconds = raw.total_seconds() if isinstance(raw, timedelta) else raw
    if isinstance(seconds, int | float) and not isinstance(seconds, bool) and minimum <= seconds <= maximum:
        return float(seconds)
    raise InvalidSetting(f"a number of seconds from {minimum} to {maximum}")


def _queues(name: str, raw: object, base: Path) -> dict[str, int]:
    queues = parse_queues(raw)
    if queues is None:
        raise InvalidSetting(
            f'1 to {QUEUES_MAX_COUNT} different queue names with at least one slot each, such as "default:8,video:1"'
        )
    return queues


def _history(name: str, raw: object, base: Path) -> float:
    if isinstance(raw, bool):
        return HISTORY_S if raw else 0.0
    try:
        return _seconds(name, raw, base)
    except InvalidSetting as error:
        raise InvalidSetting(f"true, false, or {error}") from None


def _size(name: str, raw: object, base: Path) -> int:
    (minimum, maximum), size = BOUNDS[name], parse_size(raw)
    if size is not None and minimum <= size <= maximum:
        return size
    raise InvalidSetting(f'a size such as "256MiB", or a number of bytes, from {minimum} to {maximum}')


def _flag(name: str, raw: object, base: Path) -> bool:
    if isinstance(raw, bool):
        return raw
    raise InvalidSetting("true or false")


def _bind(name: str, raw: object, base: Path) -> str:
    host, _ = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and (host in ("*", "localhost") or is_ip(host)):
        return raw
    raise InvalidSetting("an address of this host, such as tcp://127.0.0.1:7040 (port 0 picks a free port)")


def _advertise(name: str, raw: object, base: Path) -> str:
    host, port = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and host and host not in ANY_HOST and port < PORT_MAX:
        return raw
    raise InvalidSetting("an address at which peers can reach this node, such as tcp://203.0.113.5:7040")


def _profile(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in PROFILES:
        return raw
    raise InvalidSetting(f"one of {', '.join(PROFILES)}")


def _partition(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in PARTITIONS:
        return raw
    raise InvalidSetting(f"one of {', '.join(PARTITIONS)}")


def _data_dir(name: str, raw: object, base: Path) -> Path | None:
    if raw == AUTO:
        return Path(JOURNAL_ROOT)  # `resolve` completes the path.
    if raw == NO_DATA:
        return None
    return _path(name, raw, base)


def _durability(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in DURABILITIES:
        return raw
    raise InvalidSetting(f"one of {', '.join(DURABILITIES)}")


def _secret(name: str, raw: object, base: Path) -> Secret:
    if isinstance(raw, Secret):
        return raw
    items = _as_list(raw, str)
    if items is None or not 1 <= len(items) <= SECRETS_MAX_COUNT:
        raise InvalidSetting(f"a string, or a list of up to {SECRETS_MAX_COUNT} strings with the current secret first")
    for text in items:
        problem = unmet_requirement(text)
        if problem is not None:
            raise InvalidSetting(problem)
    return Secret(tuple(items))


def _endpoints(name: str, raw: object, base: Path) -> tuple[str, ...]:
    items = _as_list(raw, str)
    if items is None or len(items) > JOIN_MAX_COUNT or not all(_is_reachable(item) for item in items):
        raise InvalidSetting(f"at most {JOIN_MAX_COUNT} endpoints such as tcp://10.0.0.7:7040")
    return tuple(items)


def _allow(name: str, raw: object, base: Path) -> tuple[str, ...]:
    items = _as_list(raw, str)
    if not items or not all(item.strip() for item in items):
        raise InvalidSetting("public keys from `zhero keygen --node`, or files with one key per line")
    return tuple(item if item.startswith(PUBLIC_PREFIX) else str(_path(name, item, base)) for item in items)


def _path(name: str, raw: object, base: Path) -> Path:
    if isinstance(raw, str | Path) and str(raw):
        try:
            return base / Path(raw).expanduser()
        except RuntimeError:  # `~user` names an unknown user.
            pass
    raise InvalidSetting("a path")


def _paths(name: str, raw: object, base: Path) -> tuple[Path, ...]:
    items = _as_list(raw, str | Path)
    if items is None:
        raise InvalidSetting("a path, or a list of paths")
    return tuple(_path(name, item, base) for item in items)


def _as_list(raw: object, item_type: type[Any] | UnionType) -> list[Any] | None:
    """Convert a list, a tuple or a single value to a list. Return None if any item is not an `item_type`."""
    items = [*cast("Iterable[object]", raw)] if isinstance(raw, list | tuple) else [raw]
    return items if all(isinstance(item, item_type) for item in items) else None


def _is_reachable(endpoint: str) -> bool:
    address = parse_endpoint(endpoint)
    return address is not None and address[0] != "*" and address[1] > 0


# --- environment variables --------------------------------------------------------------------------------------------


def is_service_link(variable: str, text: str) -> bool:
    """Return whether Kubernetes set this environment variable to describe a service, so that it is not a zhero setting.

    For example, a Kubernetes service named `zhero` adds the variable `ZHERO_SERVICE_HOST` to every container in its
    namespace.
    """
    if re.search(r"_SERVICE_(HOST|PORT(_\w+)?)$|_PORT_[0-9]+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?$", variable):
        return True
    return variable.endswith("_PORT") and "://" in text  # A person would set a bare port number.


def parse_number(text: str) -> object:
    """Parse a text as an int or a float.

    Any other text is returned unchanged, so that the validator can reject it with an error that names the setting.
    """
    for number_type in (int, float):
        try:
            return number_type(text)
        except ValueError:
            pass
    return text


def _parse_flag(text: str) -> object:
    return {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}.get(text.lower(), text)


def _split_commas(text: str) -> object:
    return [part.strip() for part in text.split(",")]


def _split_paths(text: str) -> object:
    return text.split(os.pathsep)


VALIDATORS: dict[str, Callable[[str, object, Path], object]] = {
    "name": _label,
    "tasks": _paths,
    "bind": _bind,
    "port_count": _integer,
    "cluster": _cluster,
    "workers": _integer,
    "queues": _queues,
    "backups": _integer,
    "accept_timeout": _seconds,
    "join": _endpoints,
    "advertise": _advertise,
    "zone": _label,
    "profile": _profile,
    "solo_after": _seconds,
    "stuck_after": _seconds,
    "partition": _partition,
    "quorum": _integer,
    "drain_timeout": _seconds,
    "max_running": _integer,
    "max_jobs": _integer,
    "max_bytes": _integer,
    "max_payload": _integer,
    "crash_delay": _seconds,
    "id_ttl": _seconds,
    "data_dir": _data_dir,
    "durability": _durability,
    "durable_disk": _flag,
    "history": _history,
    "history_bytes": _size,
    "runtime_dir": _path,
    "secret": _secret,
    "secret_file": _path,
    "insecure": _flag,
    "key_file": _path,
    "allow": _allow,
}
"""The validator of each setting, in display order."""

ENV_PARSERS: dict[Callable[[str, object, Path], object], Callable[[str], object]] = {
    _paths: _split_paths,
    _integer: parse_number,
    _seconds: parse_number,
    _size: parse_number,
    _history: lambda text: flag if isinstance(flag := _parse_flag(text), bool) else parse_number(text),
    _endpoints: _split_commas,
    _secret: _split_commas,
    _allow: _split_commas,
    _flag: _parse_flag,
}
"""Maps a validator to the function that parses an environment variable's text before that validator runs.

A validator that is not listed here receives the text unchanged.
"""
