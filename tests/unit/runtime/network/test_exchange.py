"""Payload transfers between two exchanges, over an in-memory network that can lose and corrupt packets."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from random import Random

import pytest

from zhero._model.codec import frames as wire
from zhero._model.codec import packets
from zhero._model.codec.large_values import SHARED_BYTES, new_shared_id, with_references
from zhero._model.schema.entries import Put
from zhero._model.schema.gossip import Ping
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import MIB
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AppendEntries, Frame, Message, NoWork
from zhero._model.schema.requests import ClientResponse, JobResult
from zhero._model.schema.values import Header, Outcome, Status
from zhero._runtime import payload_registry
from zhero._runtime.network import exchange
from zhero._runtime.network.downloads import CHUNK_BYTES, RECEIVING_MAX_BYTES, WINDOW_BYTES
from zhero._runtime.network.exchange import PayloadExchange
from zhero._runtime.payload_registry import PayloadRegistry

TAG = wire.cluster_tag("exchange-test")
SENDER, RECEIVER = (Incarnation(NodeId(number.to_bytes(16)), 1, 0) for number in (1, 2))
DATA = Random(1).randbytes(3 * MIB)
CHUNK_COUNT = -(-len(DATA) // CHUNK_BYTES)


class Pair:
    """A sender and a receiver. Their packets wait in `in_transit` until `pump` is called."""

    def __init__(self) -> None:
        self.in_transit = deque[tuple[Incarnation, bytes]]()
        self.delivered: list[Frame] = []
        self.dropped: list[str] = []
        self.kinds = Counter[str]()
        self.registries = {local: PayloadRegistry() for local in (SENDER, RECEIVER)}
        self.ends = {
            local: PayloadExchange(TAG, local, registry, self.post, self.delivered.append, self.dropped.append)
            for local, registry in self.registries.items()
        }

    def post(self, to: Incarnation, data: bytes) -> None:
        self.in_transit.append((to, data))

    def send(self, frame: Frame) -> None:
        for data in self.ends[SENDER].encode_separately(frame):
            self.post(RECEIVER, data)

    def pump(self, is_lost: Callable[[packets.Packet], bool] = lambda packet: False) -> None:
        while self.in_transit:
            to, data = self.in_transit.popleft()
            if not data.startswith(packets.HEADER):
                if frame := self.ends[to].admit(wire.decode(data, TAG), len(data)):
                    self.delivered.append(frame)
            elif not is_lost(packet := packets.decode(data, TAG)):
                self.kinds[packet.kind] += 1
                if frame := self.ends[to].handle(packet):
                    self.delivered.append(frame)

    async def pump_until(self, condition: Callable[[], object], is_lost: Callable[[packets.Packet], bool]) -> None:
        while not condition():
            await asyncio.sleep(0.001)
            self.pump(is_lost)

    def reliable(self) -> list[Message]:
        return [message for frame in self.delivered for message in frame.reliable]


@pytest.fixture(autouse=True)
def _quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "TICK_S", 0.002)


def run(scenario: Callable[[Pair], Awaitable[None]]) -> None:
    async def main() -> None:
        async with asyncio.timeout(20):
            await scenario(Pair())

    asyncio.run(main())


def put(*params: bytes) -> AppendEntries:
    jobs = [(JobId(number), value) for number, value in enumerate(params, 1)]
    return AppendEntries(ShardId("own", SENDER, 1), 1, [Put(Header("task"), jobs, 1)])


def reliable(sequence: int, message: Message) -> Frame:
    return Frame(SENDER, RECEIVER, [], [message], sequence)


def response(ref: int, result: bytes) -> Frame:
    return Frame(SENDER, RECEIVER, [ClientResponse(ref, JobResult(JobId(1), Outcome(Status.SUCCEEDED, result)))])


def test_reliable_messages_keep_their_order_while_others_pass() -> None:
    async def scenario(pair: Pair) -> None:
        pair.send(reliable(1, put(DATA)))
        pair.send(Frame(SENDER, RECEIVER, [Ping(1)], [NoWork()], 2))
        pair.pump()
        assert pair.delivered[0].messages == [Ping(1)]
        assert pair.reliable() == [put(DATA), NoWork()]

    run(scenario)


def test_reply_waits_only_for_earlier_parts_of_the_same_reply() -> None:
    async def scenario(pair: Pair) -> None:
        frames = [response(1, DATA), response(1, b"last part"), response(2, b"other")]
        for frame in frames:
            pair.send(frame)
        pair.pump()
        assert pair.delivered == [frames[2], frames[0], frames[1]]

    run(scenario)


def test_payload_is_transferred_once_for_all_frames_and_resends() -> None:
    async def scenario(pair: Pair) -> None:
        for sequence in (1, 1, 2):
            pair.send(reliable(sequence, put(DATA)))
        pair.pump()
        pair.send(reliable(3, put(DATA)))
        pair.pump()
        assert [frame.first_sequence for frame in pair.delivered] == [1, 2, 3]
        assert pair.kinds["chunk"] == CHUNK_COUNT

    run(scenario)


def test_only_a_window_of_chunks_is_in_transit() -> None:
    async def scenario(pair: Pair) -> None:
        sizes: list[int] = []
        pair.send(reliable(1, put(DATA)))
        pair.pump(lambda packet: bool(sizes.append(sum(len(data) for _, data in pair.in_transit))))
        assert CHUNK_BYTES < max(sizes) <= WINDOW_BYTES

    run(scenario)


def test_lost_requests_and_chunks_are_repeated() -> None:
    async def scenario(pair: Pair) -> None:
        lost = {("want", 0), ("chunk", 2 * CHUNK_BYTES), ("chunk", (CHUNK_COUNT - 1) * CHUNK_BYTES)}

        def is_lost(packet: packets.Packet) -> bool:
            count = len(lost)
            lost.discard((packet.kind, packet.payloads[0][1]))
            return len(lost) < count

        pair.send(reliable(1, put(DATA)))
        await pair.pump_until(lambda: pair.delivered, is_lost)
        assert (pair.reliable(), lost) == ([put(DATA)], set())

    run(scenario)


def test_frame_of_a_silent_sender_is_dropped_and_can_be_sent_again() -> None:
    async def scenario(pair: Pair) -> None:
        pair.send(reliable(1, put(DATA)))
        await pair.pump_until(lambda: pair.dropped, lambda packet: packet.kind == "want")
        assert (pair.dropped, pair.delivered) == (["payload did not arrive"], [])
        pair.send(reliable(1, put(DATA)))
        pair.pump()
        assert pair.reliable() == [put(DATA)]

    run(scenario)


def test_message_with_many_medium_values_is_sent_by_reference() -> None:
    async def scenario(pair: Pair) -> None:
        message = put(*[DATA[number : number + 900_000] for number in range(3)])
        pair.send(reliable(1, message))
        pair.pump()
        assert pair.reliable() == [message]

    run(scenario)


def test_frame_is_delivered_at_once_after_a_preload() -> None:
    async def scenario(pair: Pair) -> None:
        preload = asyncio.ensure_future(pair.ends[SENDER].preload(RECEIVER, DATA))
        await pair.pump_until(preload.done, lambda packet: False)
        pair.send(reliable(1, put(DATA)))
        pair.pump(lambda packet: packet.kind != "frame")
        assert pair.reliable() == [put(DATA)]

    run(scenario)


def test_preload_ends_if_the_receiver_is_silent() -> None:
    async def scenario(pair: Pair) -> None:
        await pair.ends[SENDER].preload(RECEIVER, DATA)
        assert not pair.kinds

    run(scenario)


def test_announced_payloads_cannot_reserve_unbounded_memory() -> None:
    async def scenario(pair: Pair) -> None:
        count = RECEIVING_MAX_BYTES // (128 * MIB)
        for number in range(count + 5):
            pair.ends[RECEIVER].handle(packets.Packet(TAG, SENDER, "preload", [(number.to_bytes(16), 128 * MIB)]))
        assert pair.dropped == ["no room for payloads"] * 5

    run(scenario)


def test_corrupted_packets_raise_only_wire_errors() -> None:
    async def scenario(pair: Pair) -> None:
        rng, samples = Random(3), dict[str, bytes]()
        pair.send(reliable(1, put(DATA)))
        pair.pump(lambda packet: not samples.setdefault(packet.kind, packets.encode(packet)))
        samples["preload"] = packets.encode(packets.Packet(TAG, SENDER, "preload", [(bytes(16), MIB)]))
        rejected_count = 0
        for sample in [*samples.values()] * 300:
            data = bytearray(sample)
            data[rng.randrange(len(packets.HEADER), min(len(data), 250))] = rng.randrange(256)
            try:
                packet = packets.decode(bytes(data), TAG)
            except wire.WireError:
                rejected_count += 1
            else:
                pair.ends[RECEIVER].handle(packet)
        assert 0 < rejected_count < 300 * len(samples)

    run(scenario)


def test_registry_keeps_a_payload_only_while_it_is_used_or_expected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(payload_registry, "_SWEEP_INTERVAL_S", 0)
    registry, used = PayloadRegistry(), DATA[:10]
    used_id, expected_id, unused_id = registry.id_of(used), registry.id_of(DATA[:11], 60), registry.id_of(DATA[:12])
    registry.sweep()
    assert [registry.get(key, 0) for key in (used_id, expected_id, unused_id)] == [used, DATA[:11], None]
    assert registry.id_of(used) == used_id


class Directory:
    """The shared directory of a pair, with its files in memory."""

    def __init__(self, pair: Pair) -> None:
        self.files: dict[bytes, bytes] = {}
        self.members, self.fetched_count, self._pair = {SENDER, RECEIVER}, 0, pair
        for end in pair.ends.values():
            end.directory = self

    def create(self, size: int = 100_000) -> bytes:
        payload_id, value = new_shared_id(0, Random()), Random(len(self.files)).randbytes(size)
        self.files[payload_id] = bytes(memoryview(value))
        return self._pair.registries[SENDER].add(payload_id, value, has_file=True)

    def includes(self, peer: Incarnation) -> bool:
        return peer in self.members

    def offers(self, payload_id: bytes) -> bool:
        return payload_id in self.files

    def fetch(self, payload_id: bytes, size_bytes: int) -> bytes | None:
        self.fetched_count += 1
        return self.files.get(payload_id)


def test_member_of_the_directory_receives_only_a_reference() -> None:
    async def scenario(pair: Pair) -> None:
        message = put(Directory(pair).create(), b"small")
        pair.send(reliable(1, message))
        assert len(pair.in_transit[0][1]) < 1_000
        pair.pump()
        assert (pair.reliable(), pair.kinds) == ([message], {"frame": 1})

    run(scenario)


@pytest.mark.parametrize("reason", ["other peer", "no file", "unreliable"])
def test_shared_payload_otherwise_travels_in_an_ordinary_frame(reason: str) -> None:
    async def scenario(pair: Pair) -> None:
        directory = Directory(pair)
        value = directory.create()
        frame = response(1, value) if reason == "unreliable" else reliable(1, put(value))
        if reason == "other peer":
            directory.members.clear()
        elif reason == "no file":
            directory.files.clear()
        pair.send(frame)
        assert [data for _, data in pair.in_transit] == [wire.encode(frame, TAG)]

    run(scenario)


def test_frame_whose_file_has_vanished_is_delivered_in_order() -> None:
    async def scenario(pair: Pair) -> None:
        directory = Directory(pair)
        messages = [put(directory.create()), put(directory.create())]
        for sequence, message in enumerate(messages, 1):
            pair.send(reliable(sequence, message))
        del directory.files[next(iter(directory.files))]
        pair.pump()
        assert (pair.reliable(), pair.kinds["chunk"]) == (messages, 1)

    run(scenario)


def test_late_copy_of_a_frame_does_not_block_later_frames() -> None:
    async def scenario(pair: Pair) -> None:
        Directory(pair)
        pair.post(RECEIVER, packet_with_references([new_shared_id(0, Random())], 100_000))
        pair.pump()
        pair.send(reliable(2, NoWork()))
        pair.pump()
        assert pair.reliable() == [NoWork()]

    run(scenario)


def test_more_shared_payloads_than_the_bound_are_sent_as_ordinary_ones() -> None:
    async def scenario(pair: Pair) -> None:
        directory = Directory(pair)
        message = put(*[directory.create(MIB) for _ in range(3)])
        pair.send(reliable(1, message))
        pair.pump()
        assert (pair.reliable(), directory.fetched_count, pair.dropped) == ([message], 0, [])

    run(scenario)


def packet_with_references(ids: list[bytes], size: int) -> bytes:
    remaining = iter(ids)
    frame = reliable(1, put(*[bytes(SHARED_BYTES + 1)] * len(ids)))
    data = wire.encode(frame, TAG, lambda row: with_references(row, SHARED_BYTES, lambda value: next(remaining)))
    return packets.encode(packets.Packet(TAG, SENDER, "frame", [*dict.fromkeys(ids, size).items()], data))


@pytest.mark.parametrize(("file_count", "repeats", "max_reads"), [(3, 1, 0), (1, 1_000, 1)])
def test_frame_that_refers_to_too_many_shared_bytes_is_dropped(file_count: int, repeats: int, max_reads: int) -> None:
    async def scenario(pair: Pair) -> None:
        directory = Directory(pair)
        for _ in range(file_count):
            directory.create(MIB)
        pair.post(RECEIVER, packet_with_references([*directory.files] * repeats, MIB))
        pair.pump()
        assert (pair.delivered, pair.dropped, directory.fetched_count) == ([], ["WireInvalid"], max_reads)

    run(scenario)


def test_shared_payload_above_the_maximum_size_is_invalid() -> None:
    with pytest.raises(wire.WireInvalid):
        packets.decode(packet_with_references([new_shared_id(0, Random())], MIB + 1), TAG)


def test_peer_outside_the_directory_causes_no_read() -> None:
    async def scenario(pair: Pair) -> None:
        directory = Directory(pair)
        directory.create()
        directory.members.clear()
        pair.post(RECEIVER, packet_with_references([*directory.files], 100_000))
        pair.pump()
        assert directory.fetched_count == 0

    run(scenario)
