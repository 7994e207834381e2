"""Read the start of each argument of a large payload, without decoding all of it.

Decoding holds the GIL, so a payload of many megabytes would stall the event loop even from the history's thread.
"""

from typing import Any

from msgpack import Unpacker

from zhero._model.codec.values import decode

DECODED_MAX_BYTES = 256 * 1024
"""The size up to which the history decodes a whole value."""
_START_BYTES = 2_048
_STRING_32, _BYTES_32 = 0xDB, 0xC6  # the MessagePack markers that are followed by a length of four bytes


def outline_arguments(params: bytes, max_count: int) -> dict[str, Any]:
    """Return the first arguments, with only the start of long strings.

    The result ends with the first large list or dict, because the end of such a value cannot be found quickly.
    """
    values: dict[str, Any] = {}
    try:
        header = _unpacker(params, 0)
        count, offset = min(max_count, header.read_map_header()), header.tell()
        for _ in range(count):
            name, offset = _read(params, offset)
            values[name] = large_placeholder(len(params) - offset)
            values[name], offset = _read(params, offset)
    except Exception:  # msgpack raises many kinds of error for a value that is cut off.
        return values
    return values


def large_placeholder(size_bytes: int) -> str:
    """Return the text that stands for a value that is too large to decode."""
    return f"(about {size_bytes:,} bytes)"


def is_large_placeholder(text: str) -> bool:
    return text.startswith("(about ") and text.endswith(" bytes)")


def _read(data: bytes, offset: int) -> tuple[Any, int]:
    """Return the value at `offset`, and the offset of the next value."""
    if data[offset] in (_STRING_32, _BYTES_32):
        first, size = offset + 5, int.from_bytes(data[offset + 1 : offset + 5])
        start = data[first : first + min(size, _START_BYTES)]
        return start.decode(errors="ignore") if data[offset] == _STRING_32 else start, first + size
    unpacker = _unpacker(data, offset)
    unpacker.skip()
    end = offset + unpacker.tell()
    return decode(data[offset:end]), end


def _unpacker(data: bytes, offset: int) -> Unpacker:
    unpacker = Unpacker()
    unpacker.feed(data[offset : offset + DECODED_MAX_BYTES])
    return unpacker
