"""The compressed form of a response that does not fit into a frame.

The status and the statistics of a large cluster repeat the task names for each member, so they compress very well.
"""

from ..schema.limits import FRAME_MAX_BYTES
from ..schema.requests import ClientResponse
from .frames import unpack_bounded
from .records import encoding_for, pack_row

COMPRESSED_MAX_BYTES = FRAME_MAX_BYTES - 1_024
"""The maximum size of a compressed response. The rest of the frame is left for the refusal that carries it."""
EXPANDED_MAX_BYTES = 32 * 1_024 * 1_024
"""The maximum size of a response before compression: the status of 2,000 members with 300 tasks of 48 characters."""
EXPANDED_ARRAYS_MAX_COUNT = 2_000_000
"""Like `frames.ARRAYS_MAX_COUNT`, for an expanded response."""

_ENCODING = encoding_for(ClientResponse, "ClientResponse")


def compress(response: ClientResponse) -> bytes:
    """Return the compressed response, or empty bytes if it is too large even for that."""
    import zlib  # Imported late: only a very large cluster needs it.

    assert _ENCODING.pack is not None
    data = pack_row(_ENCODING.pack(response))
    compressed = zlib.compress(data, 1) if len(data) <= EXPANDED_MAX_BYTES else b""
    return compressed if len(compressed) <= COMPRESSED_MAX_BYTES else b""


def expand(response: ClientResponse) -> ClientResponse:
    """Return the response that `response` carries in compressed form. If that is invalid, return `response` itself."""
    import zlib

    try:
        data = zlib.decompressobj().decompress(response.compressed, EXPANDED_MAX_BYTES)
        row = unpack_bounded(data, arrays_max_count=EXPANDED_ARRAYS_MAX_COUNT)
        expanded: ClientResponse = _ENCODING.unpack(row)
    except Exception:  # Arbitrary bytes can raise many kinds of error.
        return response
    return expanded
