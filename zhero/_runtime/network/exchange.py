"""Sending and receiving frames whose payloads are too large for a frame.

The sender replaces each large value with a reference. The receiver holds the frame, fetches the payloads that it does
not have yet (`downloads.py`), and then delivers the frame unchanged. To the engine, this looks like a slow network. If
a download is abandoned, its frame is lost, and the sender repeats it like any other lost frame.

A held frame delays the reliable messages behind it. To avoid that, a sender first asks the receiver to *preload* the
payload, and sends the frame afterwards. A preload is only an optimization: no guarantee depends on it.

A frame to a member of the same data directory also refers to *shared* payloads (see `storage/journal/shared_files.py`).
The receiver reads their files, and fetches them like any other payload if that fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Protocol

from zhero._model.codec import frames as wire
from zhero._model.codec import packets
from zhero._model.codec.large_values import SHARED_BYTES, has_value_above, is_shared_id, with_references
from zhero._model.codec.packets import Packet
from zhero._model.schema.limits import FRAME_MAX_BYTES, LARGE_BYTES
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame
from zhero._system.lazy_dataclass import dataclass

from ..payload_registry import EXPECTED_S, USED_S, PayloadRegistry
from .downloads import (
    CHUNK_BYTES,
    DOWNLOADS_MAX_COUNT,
    RECEIVING_MAX_BYTES,
    WINDOW_BYTES,
    Download,
    Downloads,
    HeldFrame,
    HeldFrames,
)
from .large_messages import substitute_for

TICK_S = 0.5
PRELOAD_SILENT_TICKS_MAX = 3
"""The number of ticks without a reply after which a sender stops waiting for a preload."""
_MEDIUM_BYTES = 4 * 1024
"""The size above which values are sent by reference if their message does not fit into a frame otherwise."""
SHARED_MAX_BYTES = FRAME_MAX_BYTES
"""The maximum total size of the shared payloads of one frame, each counted as often as the frame refers to it.

A frame with more is dropped with `WireInvalid`.
"""

PassOn = Callable[[bytes, str, str], Awaitable[None]]
"""Stores a preloaded payload where it will be needed. The arguments are the payload, `Packet.shard` and `.task`."""


class SharedDirectory(Protocol):
    """The payload files of a data directory that several members use."""

    def includes(self, peer: Incarnation) -> bool:
        """Return whether a peer is a member that uses the directory."""
        ...

    def offers(self, payload_id: bytes) -> bool:
        """Return whether such a member will probably find the file of a shared payload."""
        ...

    def fetch(self, payload_id: bytes, size_bytes: int) -> bytes | None:
        """Read and register a shared payload, or return None."""
        ...


@dataclass(slots=True)
class _OutgoingPreload:
    packet: Packet
    done: asyncio.Future[None]
    silent_ticks: int = 0


@dataclass(slots=True)
class _IncomingPreload:
    packet: Packet
    download: Download
    task: asyncio.Future[None] | None = None  # passes the complete payload on


@dataclasses.dataclass(eq=False, repr=False)
class PayloadExchange:
    """The payload transfers of one node or client, on the running event loop.

    Args:
        tag: The bytes that identify the cluster in every frame.
        send: Sends bytes to a peer. They may be lost.
        deliver: Called with each frame that had to wait.
        drop: Counts a dropped frame, by reason.

    Attributes:
        local: The incarnation under which the peers currently know this process.
        pass_on: Called with each preloaded payload, before the preload is confirmed.
        directory: None unless this process is a node with a journal.
    """

    _tag: bytes
    local: Incarnation
    _registry: PayloadRegistry
    _send: Callable[[Incarnation, bytes], None]
    _deliver: Callable[[Frame], None]
    _drop: Callable[[str], None]

    def __post_init__(self) -> None:
        self.pass_on: PassOn | None = None
        self.directory: SharedDirectory | None = None
        self._downloads = Downloads(partial(self._send_packet, kind="want"))
        self._held = HeldFrames()
        self._outgoing: dict[tuple[Incarnation, bytes], _OutgoingPreload] = {}
        self._incoming: dict[tuple[Incarnation, bytes], _IncomingPreload] = {}
        self._timer: asyncio.TimerHandle | None = None
        # Searching a frame for large values costs more than encoding it, so it begins with the first large value.
        self._expects_large = bool(self._registry)

    def expect_large(self) -> None:
        """Search all later frames for large values before encoding them."""
        self._expects_large = True

    def close(self) -> None:
        """Abandon all transfers."""
        for peer in {*self._held.by_sender, *[peer for peer, _ in (*self._outgoing, *self._incoming)]}:
            self.forget(peer)
        if self._timer is not None:
            self._timer.cancel()

    def forget(self, peer: Incarnation) -> None:
        """Abandon the transfers from and to a peer."""
        self._abandon_downloads(peer)
        for key in [key for key in self._outgoing if key[0] == peer]:
            self._finish_preload(key)

    def _abandon_downloads(self, peer: Incarnation) -> None:
        self._downloads.cancel(peer)
        self._held.by_sender.pop(peer, None)
        for key in [key for key in self._incoming if key[0] == peer]:
            task = self._incoming.pop(key).task
            if task is not None and not task.get_loop().is_closed():
                task.cancel()

    # --- sending ------------------------------------------------------------------------------------------------------

    def encode(self, frame: Frame) -> Sequence[bytes]:
        """Encode a frame, with references in place of its large values.

        Raises:
            WireInvalid: The frame is too large even so.
        """
        self.local = frame.sender
        if self._registry and (shared := self._encode_shared(frame)) is not None:
            return (shared,)
        if not self._expects_large:
            with contextlib.suppress(wire.WireInvalid):
                data = wire.encode(frame, self._tag)
                if len(data) <= LARGE_BYTES:
                    return (data,)
        data = self._encode_by_reference(frame, LARGE_BYTES)
        if len(frame.messages) > 1 and not frame.reliable and data.startswith(packets.HEADER):
            return [self._encode_by_reference(single, LARGE_BYTES) for single in _split(frame)]  # so that none waits
        return (data,)

    def _encode_shared(self, frame: Frame) -> bytes | None:
        """Encode a frame with references to shared payloads, or return None if it must be encoded as usual."""
        directory = self.directory
        # The engine keeps a reliable message until it has arrived, so the receiver can still fetch its payloads.
        if frame.messages or frame.to is None or directory is None or not directory.includes(frame.to):
            return None
        references: list[tuple[bytes, int]] = []

        def id_of(value: bytes) -> bytes | None:
            if len(value) > LARGE_BYTES:
                raise wire.WireInvalid("the value must not be copied")
            payload_id = self._registry.shared_id_of(value)
            if payload_id is None or not directory.offers(payload_id):
                return None
            references.append((payload_id, len(value)))
            return payload_id

        def transform(row: object) -> object:
            return with_references(row, SHARED_BYTES, id_of) if has_value_above(row, SHARED_BYTES) else row

        try:
            data = wire.encode(frame, self._tag, transform)
        except wire.WireInvalid:
            return None
        if len(data) > LARGE_BYTES or sum([size for _, size in references]) > SHARED_MAX_BYTES:
            return None
        if not references:
            return data
        self._start_timer()
        return packets.encode(Packet(self._tag, frame.sender, "frame", [*dict(references).items()], data))

    def encode_separately(self, frame: Frame) -> Iterator[bytes]:
        """Encode each message of a frame that is too large for `encode` as a frame of its own."""
        for single in _split(frame):
            try:
                yield from self._encode_single(single)
            except wire.WireInvalid:
                self._drop("can't be sent")

    def _encode_single(self, frame: Frame) -> Sequence[bytes]:
        with contextlib.suppress(wire.WireInvalid):
            return self.encode(frame)
        with contextlib.suppress(wire.WireInvalid):
            return (self._encode_by_reference(frame, _MEDIUM_BYTES),)
        messages, reliable = [*map(substitute_for, frame.messages)], [*map(substitute_for, frame.reliable)]
        return (wire.encode(replace(frame, messages=messages, reliable=reliable), self._tag),)

    def _encode_by_reference(self, frame: Frame, above_bytes: int) -> bytes:
        sizes: dict[bytes, int] = {}

        def id_of(value: bytes) -> bytes:
            if is_shared_id(self._registry.find(value) or b""):
                value = bytes(memoryview(value))  # A copy gets an ordinary id, which any peer may receive.
            payload_id = self._registry.id_of(value, EXPECTED_S)
            sizes[payload_id] = len(value)
            return payload_id

        def transform(row: object) -> object:
            return with_references(row, above_bytes, id_of) if has_value_above(row, above_bytes) else row

        data = wire.encode(frame, self._tag, transform)
        if not sizes:
            return data
        total_bytes = sum(sizes.values())
        if total_bytes > RECEIVING_MAX_BYTES or max(sizes.values()) > packets.VALUE_MAX_BYTES:
            raise wire.WireInvalid(f"the payloads of the frame have {total_bytes} bytes, which is too much")
        self._activate()
        return packets.encode(Packet(self._tag, frame.sender, "frame", [*sizes.items()], data))

    def _send_packet(
        self, peer: Incarnation, payloads: list[tuple[bytes, int]], data: bytes = b"", *, kind: packets.Kind
    ) -> None:
        self._send(peer, packets.encode(Packet(self._tag, self.local, kind, payloads, data)))

    def _send_chunks(self, request: Packet) -> None:
        for payload_id, offset in request.payloads[: WINDOW_BYTES // CHUNK_BYTES]:
            value = self._registry.get(payload_id, EXPECTED_S)
            if value is None:
                self._drop("unknown payload")
                if is_shared_id(payload_id):
                    self._send_packet(request.sender, [(payload_id, offset)], kind="chunk")
                continue
            if preload := self._outgoing.get((request.sender, payload_id)):
                preload.silent_ticks = 0
            self._send_packet(
                request.sender, [(payload_id, offset)], value[offset : offset + CHUNK_BYTES], kind="chunk"
            )

    async def preload(self, peer: Incarnation, value: bytes, shard: str = "", task: str = "") -> None:
        """Make a peer fetch a payload. Return when the peer has it, has stopped replying or is gone.

        `Packet` describes `shard` and `task`.
        """
        payload_id = self._registry.id_of(value, USED_S)
        preload = self._outgoing.get((peer, payload_id))
        if preload is None:
            packet = Packet(self._tag, self.local, "preload", [(payload_id, len(value))], b"", shard, task)
            preload = _OutgoingPreload(packet, asyncio.get_running_loop().create_future())
            self._outgoing[peer, payload_id] = preload
            self._activate()
            self._send(peer, packets.encode(packet))
        await asyncio.shield(preload.done)

    def _finish_preload(self, key: tuple[Incarnation, bytes]) -> None:
        preload = self._outgoing.pop(key, None)
        if preload is not None and not preload.done.get_loop().is_closed():
            preload.done.set_result(None)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def admit(self, frame: Frame, size_bytes: int) -> Frame | None:
        """Return the part of an ordinary frame that can be delivered now, or None. The rest is delivered later."""
        if not self._held.by_sender or not self._held.blocks(frame):
            return frame
        held = replace(frame, messages=[]) if frame.reliable else frame
        self._hold(HeldFrame(held, size_bytes, [], lambda: held), [])
        return replace(frame, reliable=[], first_sequence=0) if frame.reliable else None

    def handle(self, packet: Packet) -> Frame | None:
        """Handle a packet from an authenticated sender. Return a frame that the caller must deliver now, if any."""
        if packet.kind == "frame" and (values := self._read_shared(packet)) is not None:
            self._start_timer()
            frame = self._decode(packet, values)
            return None if frame is None else self.admit(frame, len(packet.data) + sum(map(len, values.values())))
        self._activate()
        if packet.kind == "frame":
            self._handle_frame(packet)
        elif packet.kind == "want":
            self._send_chunks(packet)
        elif packet.kind == "chunk":
            self._handle_chunk(packet)
        elif packet.kind == "preload":
            self._handle_preload(packet)
        elif packet.kind == "loaded":
            self._finish_preload((packet.sender, packet.payloads[0][0]))
        elif preload := self._outgoing.get((packet.sender, packet.payloads[0][0])):
            preload.silent_ticks = 0
        return None

    def _read_shared(self, packet: Packet) -> dict[bytes, bytes] | None:
        """Return the payloads of a frame, if all of them are shared and available without a download."""
        directory, values = self.directory, dict[bytes, bytes]()
        if directory is None or not directory.includes(packet.sender):
            return None
        if sum([size for _, size in packet.payloads]) > SHARED_MAX_BYTES:
            return None
        for payload_id, size in packet.payloads:
            if size <= SHARED_BYTES or not is_shared_id(payload_id):  # The minimum size bounds the number of files.
                return None
            if (value := self._registry.get(payload_id, 0.0) or directory.fetch(payload_id, size)) is None:
                return None
            values[payload_id] = value
        return values

    def _handle_frame(self, packet: Packet) -> None:
        outline = self._decode(packet, dict.fromkeys(dict(packet.payloads), b""))
        if outline is None:
            return
        downloads: list[Download] = []

        def complete() -> Frame | None:
            for download in downloads:
                self._registry.get(download.payload_id, USED_S)
            return self._decode(packet, {download.payload_id: download.value or b"" for download in downloads})

        self._hold(HeldFrame(outline, len(packet.data), downloads, complete), packet.payloads)
        self._deliver_ready(packet.sender)

    def _decode(self, packet: Packet, values: dict[bytes, bytes]) -> Frame | None:
        sizes, shared_bytes = dict(packet.payloads), 0

        def value_of(payload_id: bytes) -> bytes:
            nonlocal shared_bytes
            if is_shared_id(payload_id):
                shared_bytes += max(sizes[payload_id], len(values[payload_id]))
                if shared_bytes > SHARED_MAX_BYTES:
                    raise wire.WireInvalid("the shared payloads of the frame are too large")
            return values[payload_id]

        try:
            frame = wire.decode(packet.data, self._tag, value_of)
        except wire.WireError:
            frame = None
        if frame is None or frame.sender != packet.sender:
            self._drop(wire.WireInvalid.__name__)
            return None
        return frame

    def _hold(self, held: HeldFrame, payloads: list[tuple[bytes, int]]) -> None:
        if self._held.has_copy_of(held.outline):
            return
        if not self._held.has_room(held.size_bytes):
            self._drop("too many frames wait for payloads")
        elif (downloads := self._fetch(held.outline.sender, payloads, is_urgent=True)) is not None:
            held.payloads += downloads
            self._held.add(held)

    def _fetch(self, peer: Incarnation, payloads: list[tuple[bytes, int]], *, is_urgent: bool) -> list[Download] | None:
        """Start to fetch the payloads that this process lacks. Return None if there is no room for them."""
        known = {payload_id: self._registry.get(payload_id, EXPECTED_S) for payload_id, _ in payloads}
        missing = [size for payload_id, size in payloads if known[payload_id] is None]
        if missing:
            reserved = [download.size for held in self._held for download in held.payloads]
            reserved += [preload.download.size for preload in self._incoming.values()]
            sizes = reserved + missing
            if sum(sizes) > RECEIVING_MAX_BYTES or len(sizes) > DOWNLOADS_MAX_COUNT or not all(missing):
                self._drop("no room for payloads")
                return None
        return [
            self._downloads.start(peer, payload_id, size, is_urgent=is_urgent)
            if known[payload_id] is None
            else Download(payload_id, 0, known[payload_id])
            for payload_id, size in payloads
        ]

    def _handle_chunk(self, packet: Packet) -> None:
        ((payload_id, offset),) = packet.payloads
        if not packet.data and is_shared_id(payload_id) and self._downloads.has(packet.sender, payload_id):
            # The frame is a late copy of one that has arrived. The sender repeats the frames that wait behind it.
            self._abandon_downloads(packet.sender)
            return
        download = self._downloads.handle_chunk(packet.sender, payload_id, offset, packet.data)
        if download is not None and download.value is not None:
            download.value = self._registry.add(payload_id, download.value, EXPECTED_S)
            self._pass_on((packet.sender, payload_id))
            self._deliver_ready(packet.sender)

    def _deliver_ready(self, sender: Incarnation) -> None:
        for held in self._held.take_ready(sender):
            if (frame := held.complete()) is not None:
                self._deliver(frame)

    def _handle_preload(self, packet: Packet) -> None:
        key = packet.sender, packet.payloads[0][0]
        if key in self._incoming:
            self._send_packet(packet.sender, packet.payloads, kind="loading")
        elif len(self._incoming) < DOWNLOADS_MAX_COUNT and (
            downloads := self._fetch(packet.sender, packet.payloads, is_urgent=False)
        ):
            self._incoming[key] = _IncomingPreload(packet, downloads[0])
            self._pass_on(key)

    def _pass_on(self, key: tuple[Incarnation, bytes]) -> None:
        """If a preloaded payload is complete, pass it on and then confirm the preload."""
        preload = self._incoming.get(key)
        if preload is None or preload.download.value is None or preload.task is not None:
            return

        async def run(value: bytes, packet: Packet) -> None:
            if self.pass_on is not None:
                await self.pass_on(value, packet.shard, packet.task)
            self._incoming.pop(key, None)
            self._send_packet(packet.sender, packet.payloads, kind="loaded")

        # not `create_task`: an eager task factory would finish it before it is stored
        preload.task = asyncio.Task(run(preload.download.value, preload.packet), name="zhero-preload")

    # --- time ---------------------------------------------------------------------------------------------------------

    def _activate(self) -> None:
        self._expects_large = True
        self._start_timer()

    def _start_timer(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        for peer in self._downloads.tick():
            self._drop("payload did not arrive")
            self._abandon_downloads(peer)
        for key, preload in [*self._outgoing.items()]:
            preload.silent_ticks += 1
            if preload.silent_ticks > PRELOAD_SILENT_TICKS_MAX:
                self._finish_preload(key)
            else:
                self._send(key[0], packets.encode(preload.packet))
        self._registry.sweep()
        if self._downloads or self._outgoing or self._registry:
            self._start_timer()


def _split(frame: Frame) -> list[Frame]:
    """Return one frame for each message of `frame`."""
    singles = [Frame(frame.sender, frame.to, [message], [], 0, frame.ack) for message in frame.messages]
    return singles + [
        Frame(frame.sender, frame.to, [], [message], frame.first_sequence + offset, frame.ack)
        for offset, message in enumerate(frame.reliable)
    ]
