"""Fetching payloads from other processes, and holding the frames that wait for them.

The receiver asks for each chunk, so it alone decides how much memory and bandwidth a transfer uses. Only a few chunks
per peer are requested at once. A frame that is sent during a transfer therefore waits behind little data.

A request or a chunk can be lost. The receiver then asks again, and gives up if the peer stays silent.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from dataclasses import field

from zhero._model.schema.limits import MIB
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import AbandonRequest, ClientRequest, ClientResponse
from zhero._system.lazy_dataclass import dataclass

CHUNK_BYTES = 192 * 1024
"""The size of a chunk. It is below `codec.frames.ARRAYS_MAX_COUNT`, so that decoding need not scan the chunk."""
WINDOW_BYTES = 5 * CHUNK_BYTES
"""How much of a payload may be requested and not yet received."""
RECEIVING_MAX_BYTES = 2048 * MIB
"""The maximum total size of the payloads that are being fetched, or that wait for other payloads of their frame.

A frame that exceeds it is dropped, and resent later.
"""
DOWNLOADS_MAX_COUNT = 10_000
"""The maximum number of such payloads. A frame that exceeds it is dropped too."""
SILENT_TICKS_MAX = 20
"""The number of calls of `Downloads.tick` without a chunk after which the downloads from a peer are abandoned."""


@dataclass(slots=True)
class Download:
    """A payload that is being fetched. `value` is None until it is complete."""

    payload_id: bytes
    size: int
    value: bytes | None = None
    received_bytes: int = 0
    requested_bytes: int = 0
    buffer: io.BytesIO | None = None


@dataclass(slots=True)
class _Source:
    downloads: dict[bytes, Download] = field(default_factory=dict[bytes, Download])  # in the order of fetching
    urgent: dict[bytes, Download] = field(default_factory=dict[bytes, Download])  # those that frames wait for
    silent_ticks: int = 0


class Downloads:
    """The unfinished downloads of one process.

    Args:
        request: Sends a request for the chunks of a payload that start at the given offsets.
    """

    def __init__(self, request: Callable[[Incarnation, list[tuple[bytes, int]]], None]) -> None:
        self._request = request
        self._sources: dict[Incarnation, _Source] = {}

    def __bool__(self) -> bool:
        return bool(self._sources)

    def start(self, peer: Incarnation, payload_id: bytes, size: int, *, is_urgent: bool) -> Download:
        """Start to fetch a payload from `peer`, unless that is already in progress. Urgent payloads come first."""
        source = self._sources.setdefault(peer, _Source())
        download = source.downloads.setdefault(payload_id, Download(payload_id, size))
        if is_urgent:
            source.urgent[payload_id] = download
        self._fill_window(peer, source)
        return download

    def has(self, peer: Incarnation, payload_id: bytes) -> bool:
        """Return whether a payload is being fetched from `peer`."""
        return peer in self._sources and payload_id in self._sources[peer].downloads

    def handle_chunk(self, peer: Incarnation, payload_id: bytes, offset: int, data: bytes) -> Download | None:
        """Store a chunk, and return the download if it is now complete. A chunk that is not expected is ignored."""
        source = self._sources.get(peer)
        download = None if source is None else source.downloads.get(payload_id)
        if source is None or download is None:
            return None
        if offset != download.received_bytes or len(data) != min(CHUNK_BYTES, download.size - offset):
            return None
        source.silent_ticks = 0
        if download.buffer is None:
            download.buffer = io.BytesIO(bytes(download.size))
        download.buffer.write(data)
        download.received_bytes += len(data)
        if download.received_bytes == download.size:
            download.value, download.buffer = download.buffer.getvalue(), None  # `getvalue` does not copy
            del source.downloads[payload_id]
            source.urgent.pop(payload_id, None)
        if source.downloads:
            self._fill_window(peer, source)
        else:
            del self._sources[peer]
        return None if download.value is None else download

    def _fill_window(self, peer: Incarnation, source: _Source) -> None:
        download = next(iter((source.urgent or source.downloads).values()))
        first = max(download.requested_bytes, download.received_bytes)
        offsets = range(first, min(download.size, download.received_bytes + WINDOW_BYTES), CHUNK_BYTES)
        if offsets:
            download.requested_bytes = offsets[-1] + CHUNK_BYTES
            self._request(peer, [(download.payload_id, offset) for offset in offsets])

    def tick(self) -> list[Incarnation]:
        """Repeat the requests that were not answered since the last call. Return the peers that stay silent."""
        silent: list[Incarnation] = []
        for peer, source in self._sources.items():
            source.silent_ticks += 1
            if source.silent_ticks > SILENT_TICKS_MAX:
                silent.append(peer)
            elif source.silent_ticks > 1 and source.silent_ticks.bit_count() == 1:  # back off: the link may be slow
                for download in source.downloads.values():
                    download.requested_bytes = download.received_bytes
                self._fill_window(peer, source)
        return silent

    def cancel(self, peer: Incarnation) -> None:
        """Abandon all downloads from `peer`."""
        self._sources.pop(peer, None)


# --- held frames ------------------------------------------------------------------------------------------------------
# Received frames that cannot be delivered yet, because their payloads or those of an earlier frame are missing.
#
# A frame waits only for the earlier frames that it must not overtake: reliable messages stay in order, and so do the
# messages of one client request. All other messages are delivered at once.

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
