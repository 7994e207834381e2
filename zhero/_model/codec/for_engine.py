"""The functions with which the pure core reads encoded values and evaluates cron expressions."""

from collections.abc import Iterable, Sequence
from typing import Any, cast

from msgpack import Packer

from zhero._system.errors import ParamsInvalid

from ..cron.expressions import next_occurrence_ms
from ..rules.codec import UNREAD_ID, Codec, IdReader, MailCodec, ValueCodec
from ..schema.limits import UNPACKED_BYTES
from .dynamic_schedules import SCHEDULES
from .mail import convert, use_of
from .matching import convert_key, earlier_unique_keys, matches, read_param, unique_key
from .restores import decode_part
from .search import ParamsSearch
from .step_record import pack_recorded
from .values import decode, decode_dict, encode, encode_all

# --- celery ids -------------------------------------------------------------------------------------------------------
# Reads Celery's task id from the encoded arguments of a job, without decoding the other arguments.

_NAME = b"\xaa_celery_id"
"""The name of the argument, as msgpack encodes it."""
_SHORT_STRINGS, _LONGER_STRING = range(0xA0, 0xC0), 0xD9
"""The first byte of an encoded string: it includes a length below 32, or is followed by a length below 256."""


def _ids_in(params: bytes) -> set[bytes]:
    ids: set[bytes] = set()
    # Another argument can contain the name too. Reading all of large arguments would block the event loop.
    at = 0
    while (at := params.find(_NAME, at, min(len(params) - 2, UNPACKED_BYTES))) >= 0:
        at += len(_NAME)
        if params[at] in _SHORT_STRINGS:
            ids.add(params[at + 1 : at + 1 + params[at] - _SHORT_STRINGS.start])
        else:
            ids.add(params[at + 2 : at + 2 + params[at + 1]] if params[at] == _LONGER_STRING else UNREAD_ID)
    return ids or {UNREAD_ID}


CELERY_IDS = IdReader(_NAME, _ids_in)


# --- splicing ---------------------------------------------------------------------------------------------------------
# Insertion of encoded values into other encoded values, without decoding them.
#
# Workflows use this to pass the result of one step as an argument of the next. It works because a msgpack array or map
# is a header with a count, followed by its encoded elements.


def _list_of(values: Sequence[bytes]) -> bytes:
    return _header("array", len(values)) + b"".join(values)


def _header(kind: str, count: int) -> bytes:
    """Return the msgpack header of an "array" or "map" with the given number of elements."""
    packer: Any = Packer()  # Type checkers do not know the header methods.
    header: bytes = getattr(packer, f"pack_{kind}_header")(count)
    return header


def _with_params(params: bytes, replacements: Sequence[tuple[str, bytes]]) -> bytes:
    """Add already encoded values to a job's encoded arguments. A new value replaces an argument with the same name."""
    existing = decode_dict(params)
    if existing is None:  # The job fails when its worker decodes the arguments.
        return params
    names = dict(replacements)
    if not names.keys().isdisjoint(existing):
        existing = {name: value for name, value in existing.items() if name not in names}
        params = encode(existing, "params")
    old_header, new_header = _header("map", len(existing)), _header("map", len(existing) + len(names))
    return (
        new_header
        + params[len(old_header) :]
        + b"".join([encode(name, "name") + value for name, value in names.items()])
    )


def _elements(value: bytes) -> list[bytes] | None:
    """Split an encoded list, tuple or set into its encoded elements. Return None for any other value."""
    try:
        decoded: Any = decode(value)
        is_list = isinstance(decoded, list | tuple | set | frozenset)
        return encode_all([*cast("Iterable[object]", decoded)], "element") if is_list else None
    except ParamsInvalid:
        return None


VALUES = ValueCodec(_with_params, _list_of, _elements, lambda value: encode(value, "value"), ParamsSearch)
"""The functions that the engine uses to pass results between workflow steps without decoding the results."""


# --- for engine -------------------------------------------------------------------------------------------------------


CODEC = Codec(
    next_occurrence_ms,
    matches,
    read_param,
    unique_key,
    earlier_unique_keys,
    VALUES,
    SCHEDULES,
    decode_part,
    CELERY_IDS,
    convert_key,
    MailCodec(use_of, convert),
    pack_recorded,
)
