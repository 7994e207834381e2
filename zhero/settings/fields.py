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

AUTO, NO_DATA = "auto", "none"
"""Special values of `data_dir`: the first free journal slot of the project, and no journal."""
SLOTS = ".zhero"
"""The folder in a project that holds the journals of its nodes, with one subfolder for each cluster."""
PARTITIONS = ("available", "majority")
DURABILITIES = ("memory", "process", "power")
JOIN_MAX_COUNT = 100
STUCK_AFTER_S = (2, 24 * 3600)
"""The minimum and maximum of `stuck_after`. A shorter delay only means that the event loop is lagging."""


class Wrong(Exception):
    """An invalid setting value. The message completes the phrase "must be ..."."""


def _label(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw.isprintable() and raw == raw.strip() and 0 < len(raw) <= NAME_MAX_LENGTH:
        return raw
    raise Wrong(f"a string of 1 to {NAME_MAX_LENGTH} printable characters, without leading or trailing spaces")


def _cluster(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and re.fullmatch(CLUSTER_PATTERN, raw):
        return raw
    raise Wrong(f"1 to {NAME_MAX_LENGTH} characters from A-Z a-z 0-9 . _ -, starting with a letter or digit")


def _integer(name: str, raw: object, base: Path) -> int:
    least, most = BOUNDS[name]
    if isinstance(raw, int) and not isinstance(raw, bool) and least <= raw <= most:
        return raw
    raise Wrong(f"a whole number from {least} to {most}")


def _seconds(name: str, raw: object, base: Path) -> float:
    least, most = BOUNDS.get(name, STUCK_AFTER_S)
    span = raw.total_seconds() if isinstance(raw, timedelta) else raw
    if isinstance(span, int | float) and not isinstance(span, bool) and least <= span <= most:
        return float(span)
    raise Wrong(f"a number of seconds from {least} to {most}")


def _flag(name: str, raw: object, base: Path) -> bool:
    if isinstance(raw, bool):
        return raw
    raise Wrong("true or false")


def _bind(name: str, raw: object, base: Path) -> str:
    host, _ = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and (host in ("*", "localhost") or is_ip(host)):
        return raw
    raise Wrong("an address of this host, such as tcp://127.0.0.1:7040 (port 0 picks a free port)")


def _advertise(name: str, raw: object, base: Path) -> str:
    host, port = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and host and host not in ANY_HOST and port < PORT_MAX:
        return raw
    raise Wrong("an address at which peers can reach this node, such as tcp://203.0.113.5:7040")


def _profile(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in PROFILES:
        return raw
    raise Wrong(f"one of {', '.join(PROFILES)}")


def _partition(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in PARTITIONS:
        return raw
    raise Wrong(f"one of {', '.join(PARTITIONS)}")


def _data_dir(name: str, raw: object, base: Path) -> Path | None:
    if raw == AUTO:
        return Path(SLOTS)  # `resolve` completes the path.
    if raw == NO_DATA:
        return None
    return _path(name, raw, base)


def _durability(name: str, raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw in DURABILITIES:
        return raw
    raise Wrong(f"one of {', '.join(DURABILITIES)}")


def _secret(name: str, raw: object, base: Path) -> Secret:
    if isinstance(raw, Secret):
        return raw
    listed = _list(raw, str)
    if listed is None or not 1 <= len(listed) <= SECRETS_MAX_COUNT:
        raise Wrong(f"a string, or a list of up to {SECRETS_MAX_COUNT} strings with the current secret first")
    for text in listed:
        wrong = unmet_requirement(text)
        if wrong is not None:
            raise Wrong(wrong)
    return Secret(tuple(listed))


def _endpoints(name: str, raw: object, base: Path) -> tuple[str, ...]:
    listed = _list(raw, str)
    if listed is None or len(listed) > JOIN_MAX_COUNT or not all(_is_reachable(it) for it in listed):
        raise Wrong(f"at most {JOIN_MAX_COUNT} endpoints such as tcp://10.0.0.7:7040")
    return tuple(listed)


def _allow(name: str, raw: object, base: Path) -> tuple[str, ...]:
    listed = _list(raw, str)
    if not listed or not all(it.strip() for it in listed):
        raise Wrong("public keys from `zhero keygen --node`, or files with one key per line")
    return tuple(it if it.startswith(PUBLIC_PREFIX) else str(_path(name, it, base)) for it in listed)


def _path(name: str, raw: object, base: Path) -> Path:
    if isinstance(raw, str | Path) and str(raw):
        try:
            return base / Path(raw).expanduser()
        except RuntimeError:  # `~user` names an unknown user.
            pass
    raise Wrong("a path")


def _paths(name: str, raw: object, base: Path) -> tuple[Path, ...]:
    listed = _list(raw, str | Path)
    if listed is None:
        raise Wrong("a path, or a list of paths")
    return tuple(_path(name, it, base) for it in listed)


def _list(raw: object, of: type[Any] | UnionType) -> list[Any] | None:
    """Return a single value or a sequence as a list. Return None if any item has the wrong type."""
    listed = [*cast("Iterable[object]", raw)] if isinstance(raw, list | tuple) else [raw]
    return listed if all(isinstance(it, of) for it in listed) else None


def _is_reachable(endpoint: str) -> bool:
    address = parse_endpoint(endpoint)
    return address is not None and address[0] != "*" and address[1] > 0


# --- environment variables --------------------------------------------------------------------------------------------


def is_service_link(variable: str, text: str) -> bool:
    """Return whether an environment variable is a Kubernetes service link and not a setting.

    Kubernetes gives each container such variables for every service in its namespace. For a service named `zhero` or
    `zhero-web`, they have the same prefix as zhero's settings.
    """
    if re.search(r"_SERVICE_(HOST|PORT(_\w+)?)$|_PORT_[0-9]+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?$", variable):
        return True
    return variable.endswith("_PORT") and "://" in text  # A person would set a bare port number.


def number_of(text: str) -> object:
    """Parse an int or a float. Return other text unchanged, so that the validator can reject it by name."""
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            pass
    return text


def _flag_of(text: str) -> object:
    return {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}.get(text.lower(), text)


def _endpoints_of(text: str) -> object:
    return [part.strip() for part in text.split(",")]


def _paths_of(text: str) -> object:
    return text.split(os.pathsep)


READERS: dict[str, Callable[[str, object, Path], object]] = {
    "name": _label,
    "tasks": _paths,
    "bind": _bind,
    "cluster": _cluster,
    "workers": _integer,
    "backups": _integer,
    "accept_timeout": _seconds,
    "join": _endpoints,
    "advertise": _advertise,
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
    "id_ttl": _seconds,
    "data_dir": _data_dir,
    "durability": _durability,
    "runtime_dir": _path,
    "secret": _secret,
    "secret_file": _path,
    "insecure": _flag,
    "key_file": _path,
    "allow": _allow,
}
"""The validator of each setting, in display order."""

FROM_TEXT: dict[Callable[[str, object, Path], object], Callable[[str], object]] = {
    _paths: _paths_of,
    _integer: number_of,
    _seconds: number_of,
    _endpoints: _endpoints_of,
    _secret: _endpoints_of,
    _allow: _endpoints_of,
    _flag: _flag_of,
}
"""The parser for environment variables, by validator. Validators that are not listed receive the string."""
