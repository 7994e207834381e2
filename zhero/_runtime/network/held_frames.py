"""Received frames that cannot be delivered yet, because their payloads or those of an earlier frame are missing.

A frame waits only for the earlier frames that it must not overtake: reliable messages stay in order, and so do the
messages of one client request. All other messages are delivered at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from zhero._model.schema.limits import MIB
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import AbandonRequest, ClientRequest, ClientResponse
from zhero._system.lazy_dataclass import dataclass

from .downloads import Download

HELD_MAX_BYTES = 64 * MIB
"""The maximum total size of the waiting frames, without their payloads.

A further frame is dropped, and resent later.
"""
_OVERHEAD_BYTES = 16 * 1024
"""The size that is counted for a frame in addition to its bytes, so that the number of frames is bounded too."""
_RELIABLE = None
"""The ordering key of reliable messages. The other keys are the ids of client requests."""


@dataclass(slots=True)
class HeldFrame:
    """A frame that waits.

    Attributes:
        outline: The frame, with empty values in place of its payloads.
        payloads: The payloads that the frame refers to.
        complete: Returns the frame with its payloads, or None if they make it invalid.
    """

    outline: Frame
    size_bytes: int
    payloads: list[Download]
    complete: Callable[[], Frame | None]


class HeldFrames:
    """The waiting frames. `by_sender` lists those of each peer that has any, in the order of their arrival."""

    def __init__(self) -> None:
        self.by_sender: dict[Incarnation, list[HeldFrame]] = {}

    def __iter__(self) -> Iterator[HeldFrame]:
        return (held for frames in self.by_sender.values() for held in frames)

    def blocks(self, frame: Frame) -> bool:
        """Return whether `frame` must not overtake one of the waiting frames."""
        keys = _ordering_keys(frame)
        return any(not keys.isdisjoint(_ordering_keys(held.outline)) for held in self.by_sender.get(frame.sender, ()))

    def has_copy_of(self, frame: Frame) -> bool:
        """Return whether `frame` only repeats messages that are already waiting."""
        outlines = [held.outline for held in self.by_sender.get(frame.sender, ()) if held.outline.to == frame.to]
        if not frame.reliable:
            return any(outline.messages == frame.messages for outline in outlines)
        numbers = {number for outline in outlines for number in _sequence_numbers(outline)}
        return numbers.issuperset(_sequence_numbers(frame))

    def has_room(self, size_bytes: int) -> bool:
        """Return whether another frame of this size may wait."""
        return sum([held.size_bytes + _OVERHEAD_BYTES for held in self]) + size_bytes <= HELD_MAX_BYTES

    def add(self, held: HeldFrame) -> None:
        self.by_sender.setdefault(held.outline.sender, []).append(held)

    def take_ready(self, sender: Incarnation) -> list[HeldFrame]:
        """Remove and return the frames of `sender` that can be delivered now, in order."""
        ready: list[HeldFrame] = []
        blocked_keys: set[int | None] = set()
        for held in self.by_sender.pop(sender, ()):
            keys = _ordering_keys(held.outline)
            if keys.isdisjoint(blocked_keys) and all(download.value is not None for download in held.payloads):
                ready.append(held)
            else:
                blocked_keys |= keys
                self.add(held)
        return ready


def _ordering_keys(frame: Frame) -> set[int | None]:
    keys: set[int | None] = {
        message.ref
        for message in frame.messages
        if isinstance(message, ClientRequest | ClientResponse | AbandonRequest)
    }
    return keys | {_RELIABLE} if frame.reliable else keys


def _sequence_numbers(frame: Frame) -> range:
    return range(frame.first_sequence, frame.first_sequence + len(frame.reliable))
