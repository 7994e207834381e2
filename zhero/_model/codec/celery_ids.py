"""Reads Celery's task id from the encoded arguments of a job, without decoding the other arguments."""

from ..rules.codec import UNREAD_ID, IdReader
from ..schema.limits import UNPACKED_BYTES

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
