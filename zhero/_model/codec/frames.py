"""Encoding and decoding of frames. A *frame* is a batch of messages from one process to another.

    +-------+---------+-----------------------------------------------------------------------------+
    | b"zh" | version | msgpack array: cluster tag (8 bytes), sender, recipient or nil, messages    |
    +-------+---------+-----------------------------------------------------------------------------+
      2       1         bytes; the array takes the rest

The header is the same in every protocol version, so a node can report a version mismatch. The *cluster tag* is a hash
of the cluster's name. It keeps clusters apart and is not secret. `records` describes the encoding of messages.

Decoding raises only `WireError`, whatever the input, and its memory use is bounded by the size of the input. A frame
that enqueues one job takes about 3 us to encode and 5 us to decode. Large frames take less than 1 us per job.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

from msgpack import ExtType, unpackb

from ..schema.limits import FRAME_MAX_BYTES, MESSAGES_MAX_COUNT
from ..schema.messages import Frame
from .encodings import WireError, WireInvalid, type_of
from .large_values import reference_hook
from .records import encoding_for, pack_row

__all__ = ["VERSION", "WireCluster", "WireError", "WireInvalid", "WireVersion", "cluster_tag", "decode", "encode"]

VERSION = 1
ARRAYS_MAX_COUNT = 200_000
"""The maximum number of msgpack arrays and maps in one frame.

The limit protects against malicious frames. An empty array takes 1 byte on the wire, but after decoding it takes 72
bytes and slows down garbage collection. A valid frame needs only a few arrays for each message.
"""

_MAGIC = b"zh"
_HEADER = _MAGIC + bytes([VERSION])
_HEADER_BYTES = len(_HEADER)
_TAG_BYTES = 8


class WireVersion(WireError):
    """An error for a frame that uses another protocol version and so cannot be read."""

    def __init__(self, version: int) -> None:
        super().__init__(f"the peer uses protocol version {version}, but this process supports {VERSION}")
        self.version = version


class WireCluster(WireError):
    """An error for a frame that belongs to another cluster."""


def cluster_tag(name: str) -> bytes:
    """Return a short hash of the cluster's name. Every frame carries it, so other clusters reject the frame."""
    return blake2b(name.encode(), digest_size=_TAG_BYTES).digest()


def encode(frame: Frame, cluster: bytes, transform: Callable[[Any], Any] | None = None) -> bytes:
    """Encode a frame.

    Args:
        cluster: The result of `cluster_tag` for this cluster.
        transform: Replaces large values in the frame's nested lists before they are serialized (see `large_values`).

    Raises:
        WireInvalid: The frame is too large, has too many messages, or has an integer beyond 64 bits (128 for a job id).
    """
    if len(frame.messages) > MESSAGES_MAX_COUNT or len(frame.reliable) > MESSAGES_MAX_COUNT:
        _check_counts([frame.messages, frame.reliable])
    try:
        row = [cluster, *_pack_frame(frame)]
        data = _HEADER + pack_row(row if transform is None else transform(row))
    except OverflowError as error:
        raise WireInvalid(f"an integer in the frame is out of range: {error}") from error
    if len(data) > FRAME_MAX_BYTES:
        raise WireInvalid(f"the frame has {len(data)} bytes, but the limit is {FRAME_MAX_BYTES}")
    return data


def decode(data: bytes, cluster: bytes, value_of: Callable[[bytes], bytes] | None = None) -> Frame:
    """Decode and validate a frame.

    Args:
        cluster: The result of `cluster_tag` for this cluster.
        value_of: Returns the payload with a given id, if the frame may contain references (see `large_values`).

    Raises:
        WireInvalid: The frame is malformed or exceeds a limit.
        WireVersion: The frame uses another protocol version.
        WireCluster: The frame belongs to another cluster.
    """
    size = len(data)
    if size > FRAME_MAX_BYTES:
        raise WireInvalid(f"the frame has {size} bytes, but the limit is {FRAME_MAX_BYTES}")
    if data[:_HEADER_BYTES] != _HEADER:
        if size < _HEADER_BYTES or not data.startswith(_MAGIC):
            raise WireInvalid("not a zhero frame")
        raise WireVersion(data[len(_MAGIC)])
    body, hook = memoryview(data)[_HEADER_BYTES:], ExtType if value_of is None else reference_hook(value_of)
    try:
        row = unpackb(body, ext_hook=hook) if size <= ARRAYS_MAX_COUNT else unpack_bounded(body, hook)
    except Exception as error:  # Arbitrary bytes can raise many kinds of error.
        raise WireInvalid(f"invalid msgpack: {error or type(error).__name__}") from error
    if type_of(row) is not list or not row:
        raise WireInvalid("Frame: expected an array")
    tag, *rest = row
    if tag != cluster:
        if type_of(tag) is not bytes or len(tag) != _TAG_BYTES:
            raise WireInvalid("Frame: expected a cluster tag")
        raise WireCluster("the frame belongs to another cluster")
    if size > MESSAGES_MAX_COUNT:  # Each message takes at least one byte.
        _check_counts(rest[2:4])  # Check before the expensive unpacking.
    return _unpack_frame(rest)


def unpack_bounded(
    body: bytes | memoryview, ext_hook: Callable[[int, bytes], Any] = ExtType, arrays_max_count: int = ARRAYS_MAX_COUNT
) -> Any:
    """Deserialize untrusted msgpack data. Raise an exception if it is malformed or has too many arrays."""
    if len(body) <= arrays_max_count:
        return unpackb(body, ext_hook=ext_hook)
    remaining = arrays_max_count

    def count(container: Any) -> Any:
        nonlocal remaining
        remaining -= 1
        if remaining < 0:
            raise WireInvalid(f"the frame has more than {arrays_max_count} arrays")
        return container

    return unpackb(body, ext_hook=ext_hook, list_hook=count, object_hook=count)


def _check_counts(lists: list[Any]) -> None:
    for messages in lists:
        if type_of(messages) is list and len(messages) > MESSAGES_MAX_COUNT:
            raise WireInvalid(f"the frame has {len(messages)} messages, but the limit is {MESSAGES_MAX_COUNT}")


def _compile_frame() -> tuple[Callable[[Frame], list[Any]], Callable[[Any], Frame]]:
    form = encoding_for(Frame, "Frame")
    assert form.pack is not None
    return form.pack, form.unpack


_pack_frame, _unpack_frame = _compile_frame()
