"""Packets: the units in which processes exchange large payloads. They use the same connections as frames.

    +-------+---------+-------------------------------------+
    | b"zp" | version | msgpack array: the fields of Packet |
    +-------+---------+-------------------------------------+

Decoding raises only `WireError`, whatever the input.
"""

from __future__ import annotations

from typing import Literal

from zhero._system.lazy_dataclass import dataclass

from ..schema.limits import FRAME_MAX_BYTES, LARGE_BYTES, PAYLOAD_MAX_BYTES
from ..schema.members import Incarnation
from .encodings import WireInvalid
from .frames import VERSION, WireCluster, unpack_bounded
from .large_values import ID_BYTES, is_shared_id
from .records import encoding_for, pack_row

HEADER = b"zp" + bytes([VERSION])
VALUE_MAX_BYTES = 2 * PAYLOAD_MAX_BYTES
"""The maximum size of a value that is sent in chunks. A part of an import holds both arguments and a result.

A packet with a larger value is dropped with `WireInvalid`.
"""

Kind = Literal["frame", "want", "chunk", "preload", "loading", "loaded"]


@dataclass(slots=True)
class Packet:
    """One step of a payload transfer.

    | kind    | meaning                                               | numbers in `payloads` | `data`    |
    |---------|-------------------------------------------------------|-----------------------|-----------|
    | frame   | A frame that refers to payloads.                      | sizes                 | the frame |
    | want    | Send the chunks that start at these offsets.          | offsets               |           |
    | chunk   | Reply to "want".                                      | one offset            | the chunk |
    | preload | Fetch this payload now, because a frame will need it. | one size              |           |
    | loading | Reply to "preload": in progress.                      | one size              |           |
    | loaded  | Reply to "preload": complete.                         | one size              |           |

    An empty chunk of a shared payload means that the sender no longer has it.

    Attributes:
        cluster: The cluster tag.
        payloads: Pairs of a payload's id and a number.
        shard: For "preload", the name of the receiver's shard that will store the payload, so that the receiver can
            pass the payload on to its backups. "replica" if the receiver is a backup, and empty if it stores nothing.
        task: For "preload", the task of a new job. A job of a task with limits is stored in the delayed shard.
    """

    cluster: bytes
    sender: Incarnation
    kind: Kind
    payloads: list[tuple[bytes, int]]
    data: bytes = b""
    shard: str = ""
    task: str = ""


_ENCODING = encoding_for(Packet, "Packet")


def encode(packet: Packet) -> bytes:
    """Encode a packet.

    Raises:
        WireInvalid: The packet is larger than a frame may be.
    """
    assert _ENCODING.pack is not None
    data = HEADER + pack_row(_ENCODING.pack(packet))
    if len(data) > FRAME_MAX_BYTES:
        raise WireInvalid(f"the frame has {len(data)} bytes, but the limit is {FRAME_MAX_BYTES}")
    return data


def decode(data: bytes, cluster: bytes) -> Packet:
    """Decode and validate bytes that start with `HEADER`.

    Raises:
        WireInvalid: The packet is malformed or exceeds a limit.
        WireCluster: The packet belongs to another cluster.
    """
    try:
        row = unpack_bounded(data[len(HEADER) :])
    except Exception as error:  # Arbitrary bytes can raise many kinds of error.
        raise WireInvalid(f"invalid msgpack: {error or type(error).__name__}") from error
    packet: Packet = _ENCODING.unpack(row)
    if packet.cluster != cluster:
        raise WireCluster("the frame belongs to another cluster")
    if not all(
        len(payload_id) == ID_BYTES and 0 <= number <= VALUE_MAX_BYTES for payload_id, number in packet.payloads
    ):
        raise WireInvalid("Packet: invalid payload id, size or offset")
    if any(number > LARGE_BYTES and is_shared_id(payload_id) for payload_id, number in packet.payloads):
        raise WireInvalid("Packet: a shared payload is too large")
    if packet.kind not in ("frame", "want") and len(packet.payloads) != 1:
        raise WireInvalid("Packet: expected one payload")
    return packet
