"""The kinds of settings, such as a path or a duration. The class `Settings` gives each setting its kind."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import UnionType
from typing import Any, cast

from zhero._model.schema.limits import CLUSTER_PATTERN, NAME_MAX_LENGTH
from zhero._model.schema.queues import ANY_QUEUE, QUEUES_MAX_COUNT, is_queue_name
from zhero._system.lazy_dataclass import dataclass
from zhero._system.units import FLAGS, number_or_text, parse_duration, parse_integer, parse_size

from ..discovery.addresses import is_ip
from ..discovery.directory import ANY_HOST, PORT_MAX, parse_endpoint
from ..discovery.identity import PUBLIC_PREFIX
from ..discovery.secrets import SECRETS_MAX_COUNT, Secret, unmet_requirement

AUTO, NO_DATA = "auto", "none"
"""The special values of the `data_dir` setting.

"auto" selects the first journal folder in the project that no other node is using. "none" disables the journal.
"""
UNLIMITED = "unlimited"
JOURNAL_ROOT = ".zhero"
"""The folder in a project that holds the journals of its nodes, with one subfolder for each cluster."""
JOIN_MAX_COUNT = 100
"""The most endpoints in `join`."""

_STRING = {"type": "string"}
_STRINGS = {"anyOf": [_STRING, {"type": "array", "items": _STRING}]}
_DOUBTFUL_PATH = re.compile(
    r"""(?:auto|none|null|true|false|yes|no|on|off|0|1|:?memory:?)\Z|[\s"']|(?![./]).*\$[{\w]|.*\s\Z""", re.IGNORECASE
)
"""Matches a keyword, and what a template or a file of variables leaves behind: quotes, a CR or a variable's name."""


class InvalidSetting(Exception):
    """An error for an invalid setting.

    The message describes a valid value, such as "a path". It completes the sentence "<setting> must be ...".
    """


@dataclass(frozen=True, slots=True)
class Kind:
    """The values that a setting accepts.

    Attributes:
        annotation: The type of the argument of `Node`, as source code.
        parse: Takes a raw value and the base directory for relative paths. Returns the normalized value, or raises
            `InvalidSetting`.
        schema: The JSON schema of the raw value.
        from_text: Converts the text of an environment variable to a raw value.
    """

    annotation: str
    parse: Callable[[object, Path], object]
    schema: Mapping[str, Any]
    from_text: Callable[[str], object] = str


def integer(minimum: int, maximum: int) -> Kind:
    return _number("int", parse_integer, int, minimum, maximum, "integer", "a whole number from {} to {}")


def duration(minimum_s: float, maximum_s: float) -> Kind:
    expected = 'a number of seconds from {} to {}, or a duration such as "10m" in that range'
    return _number("Duration", parse_duration, float, minimum_s, maximum_s, ["number", "string"], expected)


def size(minimum_bytes: int, maximum_bytes: int) -> Kind:
    expected = 'a size such as "256MiB" or a whole number from {} to {} bytes'
    return _number("int | str", parse_size, int, minimum_bytes, maximum_bytes, ["integer", "string"], expected)


def _number(
    annotation: str,
    read: Callable[[object], float | None],
    result: type,
    minimum: float,
    maximum: float,
    types: object,
    expected: str,
) -> Kind:
    def parse(raw: object, base: Path) -> object:
        number = read(raw)
        if number is not None and minimum <= number <= maximum:
            return result(number)
        raise InvalidSetting(expected.format(minimum, maximum))

    return Kind(annotation, parse, {"type": types, "minimum": minimum, "maximum": maximum}, number_or_text)


def flag_or(kind: Kind, if_true: float) -> Kind:
    """Extend a numeric kind with the values true, which means `if_true`, and false, which means 0."""

    def parse(raw: object, base: Path) -> object:
        if isinstance(raw, bool):
            raw = if_true if raw else 0
        try:
            return kind.parse(raw, base)
        except InvalidSetting as error:
            raise InvalidSetting(f"true, false, or {error}") from None

    schema = {**kind.schema, "type": [*kind.schema["type"], "boolean"]}
    return Kind(
        f"bool | {kind.annotation}", parse, schema, lambda text: FLAGS.get(text.strip().lower(), kind.from_text(text))
    )


def or_unlimited(kind: Kind) -> Kind:
    """Extend a numeric kind with the value "unlimited", which means None."""

    def parse(raw: object, base: Path) -> object:
        try:
            return None if raw == UNLIMITED else kind.parse(raw, base)
        except InvalidSetting as error:
            raise InvalidSetting(f'"{UNLIMITED}", or {error}') from None

    return Kind(f"{kind.annotation} | str", parse, {"anyOf": [kind.schema, {"const": UNLIMITED}]}, kind.from_text)


def choice(*choices: str) -> Kind:
    def parse(raw: object, base: Path) -> object:
        if raw in choices:
            return raw
        raise InvalidSetting(f"one of {', '.join(choices)}")

    return Kind(f"Literal[{', '.join(map(json.dumps, choices))}]", parse, {**_STRING, "enum": [*choices]})


def _label(raw: object, base: Path) -> str:
    if isinstance(raw, str) and raw.isprintable() and raw == raw.strip() and 0 < len(raw) <= NAME_MAX_LENGTH:
        return raw
    raise InvalidSetting(f"a string of 1 to {NAME_MAX_LENGTH} printable characters, without leading or trailing spaces")


def _cluster(raw: object, base: Path) -> str:
    if isinstance(raw, str) and re.fullmatch(CLUSTER_PATTERN, raw):
        return raw
    raise InvalidSetting(f"1 to {NAME_MAX_LENGTH} characters from A-Z a-z 0-9 . _ -, starting with a letter or digit")


def _queues(raw: object, base: Path) -> dict[str, int]:
    queues = parse_queues(raw)
    if queues is None:
        raise InvalidSetting(
            f'1 to {QUEUES_MAX_COUNT} different queue names with at least one slot each, such as "default:8,video:1"'
        )
    return queues


def _flag(raw: object, base: Path) -> bool:
    if isinstance(raw, bool):
        return raw
    raise InvalidSetting("true or false")


def _bind(raw: object, base: Path) -> str:
    host, _ = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and (host in ("*", "localhost") or is_ip(host)):
        return raw
    raise InvalidSetting("an address of this host, such as tcp://127.0.0.1:7040 (port 0 picks a free port)")


def _advertise(raw: object, base: Path) -> str:
    host, port = (isinstance(raw, str) and parse_endpoint(raw)) or ("", 0)
    if isinstance(raw, str) and host and host not in ANY_HOST and port < PORT_MAX:
        return raw
    raise InvalidSetting("an address at which peers can reach this node, such as tcp://203.0.113.5:7040")


def _data_dir(raw: object, base: Path) -> Path | None:
    if raw == AUTO:
        return Path(JOURNAL_ROOT)  # `resolve` completes the path.
    if raw == NO_DATA:
        return None
    return _path(raw, base)


def _secret(raw: object, base: Path) -> Secret:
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


def _endpoints(raw: object, base: Path) -> tuple[str, ...]:
    items = _as_list(raw, str)
    if items is None or len(items) > JOIN_MAX_COUNT or not all(_is_reachable(item) for item in items):
        raise InvalidSetting(f"at most {JOIN_MAX_COUNT} endpoints such as tcp://10.0.0.7:7040")
    return tuple(items)


def _allow(raw: object, base: Path) -> tuple[str, ...]:
    items = _as_list(raw, str)
    if not items or not all(item.strip() for item in items):
        raise InvalidSetting("public keys from `zhero keygen --node`, or files with one key per line")
    return tuple(item if item.startswith(PUBLIC_PREFIX) else str(_path(item, base)) for item in items)


def _path(raw: object, base: Path) -> Path:
    if isinstance(raw, str | Path) and str(raw) and "\0" not in str(raw):
        try:
            return base / Path(raw).expanduser()
        except RuntimeError:  # `~user` names an unknown user.
            pass
    raise InvalidSetting("a path")


def is_doubtful_path(raw: object) -> bool:
    """Return whether a text that a setting has read as a path was probably meant as something else."""
    return isinstance(raw, str) and raw != AUTO and not raw.startswith("./") and _DOUBTFUL_PATH.match(raw) is not None


def _paths(raw: object, base: Path) -> tuple[Path, ...]:
    items = _as_list(raw, str | Path)
    if items is None:
        raise InvalidSetting("a path, or a list of paths")
    return tuple(_path(item, base) for item in items)


def _as_list(raw: object, item_type: type[Any] | UnionType) -> list[Any] | None:
    """Convert an iterable or a single value to a list. Return None if any item is not an `item_type`."""
    items: list[object] = [raw]
    if isinstance(raw, Iterable) and not isinstance(raw, str | Mapping):
        items = [*cast("Iterable[object]", raw)]
    return items if all(isinstance(item, item_type) for item in items) else None


def _is_reachable(endpoint: str) -> bool:
    address = parse_endpoint(endpoint)
    return address is not None and address[0] != "*" and address[1] > 0


def _split_commas(text: str) -> list[str]:
    return [part.strip() for part in text.split(",")]


LABEL = Kind("str", _label, _STRING)
CLUSTER = Kind("str", _cluster, {**_STRING, "pattern": f"^{CLUSTER_PATTERN}$"})
FLAG = Kind("bool", _flag, {"type": "boolean"}, lambda text: FLAGS.get(text.strip().lower(), text))
QUEUES = Kind(
    "Mapping[str, int] | str",
    _queues,
    {"anyOf": [_STRING, {"type": "object", "additionalProperties": {"type": "integer", "minimum": 1}}]},
)
BIND = Kind("str", _bind, _STRING)
ADVERTISE = Kind("str", _advertise, _STRING)
ENDPOINTS = Kind("str | Iterable[str]", _endpoints, _STRINGS, _split_commas)
SECRET = Kind("str | Iterable[str]", _secret, _STRINGS, _split_commas)
PUBLIC_KEYS = Kind("str | Iterable[str]", _allow, _STRINGS, _split_commas)
PATH = Kind("str | Path", _path, _STRING)
PATHS = Kind("str | Path | Iterable[str | Path]", _paths, _STRINGS, lambda text: text.split(os.pathsep))
DATA_DIR = Kind("str | Path", _data_dir, _STRING)


# --- queues -----------------------------------------------------------------------------------------------------------
# The setting `queues`: which named queues a node serves, and with how many slots.

WORKERS_MAX = 10_000
"""The upper bound of the setting `workers`, and of the sum of `queues`."""
OTHER_QUEUES = "*"
"""The name that stands for all queues that the setting does not list."""


def parse_queues(raw: object) -> dict[str, int] | None:
    """Return the slots of each queue, from a dict or from a text such as "default:8,video:1". None if it is invalid."""
    if isinstance(raw, str):
        items = [item.strip().rpartition(":") for item in raw.split(",")]
        pairs: list[tuple[Any, Any]] = [(name.strip(), _parse_count(count.strip())) for name, _, count in items]
    elif isinstance(raw, Mapping):
        pairs = [*cast("Mapping[object, object]", raw).items()]
    else:
        return None
    queues = dict(pairs)
    if not 0 < len(pairs) == len(queues) <= QUEUES_MAX_COUNT:
        return None
    are_names = all(isinstance(name, str) and (name == OTHER_QUEUES or is_queue_name(name)) for name in queues)
    are_counts = all(type(count) is int and count > 0 for count in queues.values())
    return queues if are_names and are_counts and sum(queues.values()) <= WORKERS_MAX else None


def _parse_count(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdigit() and len(text) < 10 else None


def slot_pools(queues: Mapping[str, int], workers: int) -> dict[str, int]:
    """Return the number of slots in each of a node's slot pools, by the name that the engine uses."""
    pools = {ANY_QUEUE if name == OTHER_QUEUES else name: count for name, count in queues.items()}
    return pools or {ANY_QUEUE: workers}
