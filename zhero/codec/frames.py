"""Messages <-> bytes.

    +-------+---------+----------------------------------------------------------------------------+
    | b"zh" | version | msgpack array: cluster tag (8 bytes), sender, to or nil, array of messages |
    +-------+---------+----------------------------------------------------------------------------+
      2       1         bytes; the array takes the rest

The header can be read whatever the version, so a stranger can be told what is wrong. The tag is a hash of the
cluster's name: it keeps apart what does not belong together, it is no secret. How each value is written, and how a
message may grow, is told in `records`.

Whatever the bytes, decoding raises nothing but a `WireError`, and what was declared is bounded by what was received. An
empty array is one byte and becomes 72, and the garbage collector goes through all of them again and again: so a frame
has at most `ARRAYS_MAX_COUNT`, where an honest one has some per message, and lists of jobs are written by columns.
Text that is no valid Unicode (an exception may carry some) is sent with escapes in the places where it is not.

Cost: 3 us to encode and 5 us to decode a frame with one request to enqueue one job; of a frame with many jobs, less
than 1 us a job.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

from msgpack import unpackb

from ..core.limits import FRAME_MAX_BYTES, MESSAGES_MAX_COUNT
from ..core.schema.messages import Frame
from .encodings import WireError, WireInvalid, type_of
from .records import form_of, packed

__all__ = ["VERSION", "WireCluster", "WireError", "WireInvalid", "WireVersion", "cluster_tag", "decode", "encode"]

VERSION = 1
ARRAYS_MAX_COUNT = 200_000
"""Arrays and maps in one frame."""

_MAGIC = b"zh"
_HEADER = _MAGIC + bytes([VERSION])
_HEADER_BYTES = len(_HEADER)
_TAG_BYTES = 8
_OPENING = bytes((*range(0x80, 0xA0), *range(0xDC, 0xE0)))
"""First bytes of msgpack's arrays and maps; they stand in texts and ids, too."""


class WireVersion(WireError):
    """The frame is of another version of the protocol; what it says is unknown.

    Attributes:
        version: the one seen.
    """

    def __init__(self, version: int) -> None:
        super().__init__(f"protocol version {version} was spoken, {VERSION} is understood")
        self.version = version


class WireCluster(WireError):
    """The frame is of another cluster."""


def cluster_tag(name: str) -> bytes:
    """What the frames of a cluster are marked with."""
    return blake2b(name.encode(), digest_size=_TAG_BYTES).digest()


def encode(frame: Frame, cluster: bytes) -> bytes:
    """The bytes of a frame.

    Args:
        cluster: its `cluster_tag`.

    Raises:
        WireInvalid: the frame is too large, has too many messages, or an integer beyond 64 (of a job id: 128) bits.
    """
    if len(frame.messages) > MESSAGES_MAX_COUNT or len(frame.numbered) > MESSAGES_MAX_COUNT:
        _check_counts([frame.messages, frame.numbered])
    try:
        data = _HEADER + packed([cluster, *_pack_frame(frame)])
    except OverflowError as error:
        raise WireInvalid(f"an integer is out of range: {error}") from error
    if len(data) > FRAME_MAX_BYTES:
        raise WireInvalid(f"{len(data)} bytes; a frame has at most {FRAME_MAX_BYTES}")
    return data


def decode(data: bytes, cluster: bytes) -> Frame:
    """The frame behind the bytes.

    Args:
        cluster: the `cluster_tag` of the own cluster.

    Raises:
        WireInvalid: they are no frame, or it is beyond a limit.
        WireVersion: another version of the protocol.
        WireCluster: another cluster.
    """
    size = len(data)
    if size > FRAME_MAX_BYTES:
        raise WireInvalid(f"{size} bytes; a frame has at most {FRAME_MAX_BYTES}")
    if data[:_HEADER_BYTES] != _HEADER:
        if size < _HEADER_BYTES or not data.startswith(_MAGIC):
            raise WireInvalid("no frame of zhero")
        raise WireVersion(data[len(_MAGIC)])
    try:
        row = unpackb(data[_HEADER_BYTES:]) if size <= ARRAYS_MAX_COUNT else _unpack_large(data[_HEADER_BYTES:])
    except Exception as error:  # whatever bytes may cause: too short, too deep, no text, no time
        raise WireInvalid(f"no msgpack: {error or type(error).__name__}") from error
    if type_of(row) is not list or not row:
        raise WireInvalid("Frame: no array")
    tag, *rest = row
    if tag != cluster:
        if type_of(tag) is not bytes or len(tag) != _TAG_BYTES:
            raise WireInvalid("Frame: no cluster tag")
        raise WireCluster("a frame of another cluster")
    if size > MESSAGES_MAX_COUNT:  # each takes a byte at least
        _check_counts(rest[2:4])  # before the work of unpacking them
    return _unpack_frame(rest)


def _unpack_large(body: bytes) -> Any:
    if len(body) - len(body.translate(None, _OPENING)) <= ARRAYS_MAX_COUNT:
        return unpackb(body)
    left = ARRAYS_MAX_COUNT

    def count(made: Any) -> Any:
        nonlocal left
        left -= 1
        if left < 0:
            raise WireInvalid(f"more than {ARRAYS_MAX_COUNT} arrays")
        return made

    return unpackb(body, list_hook=count, object_hook=count)


def _check_counts(lists: list[Any]) -> None:
    for messages in lists:
        if type_of(messages) is list and len(messages) > MESSAGES_MAX_COUNT:
            raise WireInvalid(f"{len(messages)} messages; a frame has at most {MESSAGES_MAX_COUNT}")


def _compile_frame() -> tuple[Callable[[Frame], list[Any]], Callable[[Any], Frame]]:
    form = form_of(Frame, "Frame")
    assert form.pack is not None
    return form.pack, form.unpack


_pack_frame, _unpack_frame = _compile_frame()
