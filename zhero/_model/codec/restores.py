"""The encoding of the parts in which `zhero import` sends an export to the owner."""

from ..schema.exports import RestorePart
from .encodings import WireError
from .records import packer

encode_part, _unpack_part = packer(RestorePart, "restore part")


def decode_part(data: bytes) -> RestorePart | None:
    """Decode the output of `encode_part`. Return None if the bytes are invalid."""
    try:
        part: RestorePart = _unpack_part(data)
    except WireError:
        return None
    return part
