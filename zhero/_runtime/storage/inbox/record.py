"""The stored form of an enqueue call, which the files of the inbox and the rows of an outbox share.

A record consists of a line with its version, a checksum, and the encoded `Enqueue` call.
"""

from dataclasses import replace
from hashlib import blake2b

from zhero._model.codec.encodings import WireInvalid
from zhero._model.codec.records import packer
from zhero._model.schema.requests import Enqueue

_MAGIC = b"zhero-inbox-1\n"
_CHECKSUM_BYTES = 8
HEADER_BYTES = len(_MAGIC) + _CHECKSUM_BYTES

_pack, _unpack = packer(Enqueue, "inbox")


def _header_of(body: bytes) -> bytes:
    return _MAGIC + blake2b(body, digest_size=_CHECKSUM_BYTES).digest()


def pack_record(call: Enqueue) -> bytes:
    body = _pack(call)
    return _header_of(body) + body


def unpack_record(record: bytes) -> Enqueue:
    """Return a stored call, marked so that it can be submitted any number of times.

    Raises:
        WireError: The record is damaged, or has the format of a newer zhero.
    """
    body = record[HEADER_BYTES:]
    if record[:HEADER_BYTES] != _header_of(body):
        raise WireInvalid("the record is damaged or has an unknown format")
    # `is_resent`: if a process dies before it has removed the record, another one submits the call again.
    # `is_id_exposed`: the writer has returned the job's id, which must also work if the job is a duplicate.
    call: Enqueue = replace(_unpack(body), is_resent=True, is_id_exposed=True)
    return call
