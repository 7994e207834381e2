"""The long poll with which a process reads the output of running jobs from their worker.

Requests and replies travel as the bytes of `AskHistory` and its answer, and begin with `POLL_PREFIX`.
"""

from __future__ import annotations

from zhero._system.lazy_dataclass import dataclass

from ..schema.ids import JobId
from .encodings import WireInvalid
from .output import Batch, Cursor, split_parts
from .records import packer

POLL_PREFIX = b"\xc1zp\x01"
"""The start of a request and of a reply. No record of the history begins so. The last byte is the version."""
POLL_MAX_COUNT = 1_000
"""The number of readers for which one request asks."""


@dataclass(slots=True)
class Want:
    """The request of one reader. `position` and `digest` are its `Cursor`."""

    job: JobId
    generation: int
    position: int
    digest: bytes


@dataclass(slots=True)
class Poll:
    """A request to a worker.

    Attributes:
        may_wait: Whether the worker delays its reply until it has news for one of the readers.
    """

    wants: list[Want]
    may_wait: bool = True


@dataclass(slots=True)
class News:
    """The reply to one `Want`. `Batch` describes the other attributes.

    Attributes:
        index: The index of the `Want` in the request.
        is_absent: Whether the worker has no such run, so that no other attribute applies.
        ending: "returned" or "continued" if the run has ended so and these are its last parts. Otherwise empty.
    """

    index: int
    is_absent: bool = False
    position: int = 0
    digest: bytes = b""
    parts: bytes = b""
    is_reset: bool = False
    has_more: bool = False
    ending: str = ""
    is_truncated: bool = False

    def batch(self) -> Batch:
        return Batch(Cursor(self.position, self.digest), split_parts(self.parts), self.is_reset, self.has_more)


@dataclass(slots=True)
class PollReply:
    """A worker's reply. It leaves out the readers for which there is no news."""

    news: list[News]


_pack_poll, _unpack_poll = packer(Poll, "Poll")
_pack_reply, _unpack_reply = packer(PollReply, "PollReply")


def pack_poll(poll: Poll) -> bytes:
    return POLL_PREFIX + _pack_poll(poll)


def unpack_poll(data: bytes) -> Poll:
    """Decode a request that begins with `POLL_PREFIX`. An invalid one asks for nothing."""
    try:
        poll: Poll = _unpack_poll(data[len(POLL_PREFIX) :])
    except WireInvalid:
        return Poll([], may_wait=False)
    del poll.wants[POLL_MAX_COUNT:]
    return poll


def pack_news(news: list[News]) -> bytes:
    return POLL_PREFIX + _pack_reply(PollReply(news))


def unpack_news(data: bytes) -> list[News] | None:
    """Decode a reply, or return None if the member has not understood the request."""
    try:
        return _unpack_reply(data[len(POLL_PREFIX) :]).news if data.startswith(POLL_PREFIX) else None
    except WireInvalid:
        return None
