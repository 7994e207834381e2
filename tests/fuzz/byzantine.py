"""A faulty (Byzantine) member that sends well-formed but false messages, in an in-process cluster.

Most input from `port.py` is dropped early because its ids are unknown. Here a real member sends messages over its
links, in sequence, with the incarnations, shards and jobs of recent traffic and with extreme numbers. Each message
passes through the codec, so it could have come from the network.

The other engines must not raise or break an invariant. Their own messages must remain encodable, and they must answer
requests after the faulty member is gone. SECURITY.md lists what a faulty member can still do to a cluster.
"""

from __future__ import annotations

import dataclasses
from collections import deque
from enum import Enum
from functools import partial
from random import Random
from typing import Any

from tests.fuzz.frames import TAG, golden
from tests.support.engine_cluster import TICK, form_cluster
from zhero._model.codec import frames as wire
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, ShardId
from zhero._model.schema.messages import AppendEntries, Frame, Message, SnapshotChunk
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Enqueue

NUMBERS = (-(2**63), -1, 0, 1, 2, 2**31, 2**48 - 1, 2**48, 2**63 - 1, 2**64 - 1)
TEXTS = ("", "t", "tick", "all", "x" * 500, "two\nlines", "\x1b[2J")
RECENT_COUNT = 400
"""Number of recent messages that are kept for mutation."""
ROUND_MS = 50
MESSAGES_PER_ROUND = 4
HEAL_MS = 40_000
ANSWER_TIMEOUT_MS = 30_000
"""Time limit for an answer after the faulty member is gone."""


class MessageMutator:
    """Generates messages that resemble real traffic but contain false values."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._known: dict[type[Any], deque[Any]] = {}
        self._golden = [item for data in golden() for item in _messages(wire.decode(data, TAG))]

    def observe(self, frame: Frame) -> None:
        """Remember the messages in a frame, and the ids that they contain."""
        for message in _messages(frame):
            self._remember_ids(message)
            self._remember(Message, message)

    def _remember(self, kind: Any, value: Any) -> None:
        self._known.setdefault(kind, deque(maxlen=RECENT_COUNT)).append(value)

    def _remember_ids(self, value: Any) -> None:
        if isinstance(value, Incarnation | ShardId):
            self._remember(type(value), value)
        if type(value) is int and value >= 1 << 64:
            self._remember(int, value)
        elif isinstance(value, list | tuple):
            for item in value[:20]:
                self._remember_ids(item)
        elif dataclasses.is_dataclass(value):
            for field in dataclasses.fields(value):
                self._remember_ids(getattr(value, field.name))

    def _pick(self, kind: Any, default: Any) -> Any:
        known = self._known.get(kind)
        return self._rng.choice(known) if known else default

    def next(self) -> Message:
        """Return a mutated message that the codec accepts."""
        while True:
            candidate = (
                self._rng.choice(self._golden) if self._rng.random() < 0.3 else self._pick(Message, self._golden[0])
            )
            share = self._rng.choice((0.0, 0.02, 0.1, 0.3))
            try:
                frame = Frame(self._pick(Incarnation, None), None, [self._mutate(candidate, share)])
                return wire.decode(wire.encode(frame, TAG), TAG).messages[0]
            except wire.WireError:
                continue

    def _mutate(self, value: Any, share: float) -> Any:
        """Return a copy of the value with about `share` of its parts replaced. Most ids come from the real cluster."""
        rng = self._rng
        is_mutated = rng.random() < share
        if isinstance(value, Incarnation | ShardId):
            if rng.random() < max(0.3, share):
                return self._pick(type(value), value)
            return type(value)(*[self._mutate(item, share) for item in value]) if is_mutated else value
        if isinstance(value, bool):
            return value ^ is_mutated
        if isinstance(value, int):
            if value >= 1 << 64:
                return self._pick(int, value) if rng.random() < max(0.3, share) else value
            return rng.choice((*NUMBERS, value + 1, value - 1, -value)) if is_mutated else value
        if isinstance(value, Enum):
            return rng.choice(list(type(value))) if is_mutated else value
        if isinstance(value, str):
            return rng.choice(TEXTS) if is_mutated else value
        if isinstance(value, bytes):
            return rng.choice((b"", value[:-1], value * 2, rng.randbytes(len(value)))) if is_mutated else value
        if isinstance(value, list):
            candidate = [self._mutate(item, share) for item in value]
            if is_mutated and candidate:
                index = rng.randrange(len(candidate))
                rng.choice(
                    (
                        candidate.clear,
                        candidate.reverse,
                        partial(candidate.append, candidate[index]),
                        partial(candidate.pop, index),
                    )
                )()
            return candidate
        if isinstance(value, tuple):
            return tuple(self._mutate(item, share) for item in value)
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            fields = [field.name for field in dataclasses.fields(value)]
            return type(value)(**{name: self._mutate(getattr(value, name), share) for name in fields})
        return value


def _messages(frame: Frame) -> list[Message]:
    return [*frame.messages, *frame.reliable]


class ByzantineCluster:
    """A cluster of two correct engines and one faulty engine."""

    def __init__(self, seed: int, *, disks: bool = False) -> None:
        self._rng = Random(seed)
        limits = Limits(backups=self._rng.choice((1, 2)), majority=self._rng.random() < 0.2)
        self.cluster = form_cluster("a", "b", "m", specs=(TICK,), limits=limits, disks=disks)
        self.correct = [self.cluster.peers[name] for name in "ab"]
        self.faulty = self.cluster.peers["m"]
        self.cluster.faulty.add("m")
        self.mutator = MessageMutator(self._rng)
        self.sent_count = 0
        self._observed_count = self._checked_count = 0

    def run_rounds(self, rounds: int) -> None:
        """Let the faulty member send false messages while all three members enqueue and run jobs."""
        for _ in range(rounds):
            self._observe_traffic()
            for peer in (*self.correct, self.faulty):
                if self._rng.random() < 0.5:
                    peer.put(
                        self._rng.choice(("t", "all", "once")), self._rng.choice((1, 3)), self._rng.choice((0, 0, 70))
                    )
            self.faulty.do(self._send_false_messages)
            self.cluster.run(ROUND_MS)
            self._check_encodable()

    def _observe_traffic(self) -> None:
        frames = self.cluster.frames
        for frame in frames[self._observed_count :][-100:]:
            self.mutator.observe(frame)
        self._observed_count = len(frames)

    def _send_false_messages(self, now_ms: int) -> Any:
        outbox = self.faulty.engine._parts.effects  # pyright: ignore[reportPrivateUsage]
        for _ in range(self._rng.randint(1, MESSAGES_PER_ROUND)):
            message = self._make_applicable(self.mutator.next())
            self.sent_count += 1
            (outbox.send if self._rng.random() < 0.3 else outbox.send_reliable)(
                self._rng.choice(self.correct).incarnation, message
            )
        return self.faulty.engine.tick(now_ms)

    def _make_applicable(self, message: Message) -> Message:
        """Give most replication messages the member's real shard and next index, so that they are applied."""
        if isinstance(message, AppendEntries | SnapshotChunk) and self._rng.random() < 0.9:
            log = self.faulty.engine.status.shards.own
            message = dataclasses.replace(message, shard_id=log.id)
            if isinstance(message, AppendEntries):
                message.first_index = log.last_index + 1
        return message

    def check_recovery(self) -> None:
        """Kill the faulty member, and check that the others see each other and answer requests.

        Raises:
            AssertionError: The correct members did not recover.
        """
        self._check_encodable()
        self.cluster.kill("m")
        self.cluster.run(HEAL_MS)
        for peer in self.correct:
            assert sorted(peer.member_names) == ["a", "b"]
            for delay_ms in (0, 100):
                jobs = [(self.cluster.new_id(), NO_PARAMS)]
                peer.ask_and_wait(Enqueue("t", jobs, delay_ms=delay_ms), ANSWER_TIMEOUT_MS)
        self._check_encodable()

    def _check_encodable(self) -> None:
        """Check that all new frames of the correct members can be encoded, despite the input that they received."""
        names = {peer.incarnation.node for peer in self.correct}
        for frame in self.cluster.frames[self._checked_count :]:
            if frame.sender.node in names:
                wire.encode(frame, TAG)
        self._checked_count = len(self.cluster.frames)


def run_byzantine_member(seed: int, rounds: int) -> int:
    """Run a cluster with a faulty member for some rounds, kill it, and return the number of its false messages.

    Raises:
        Exception: A correct member raised an error. The same seed reproduces it.
    """
    setup = ByzantineCluster(seed, disks=seed % 3 == 0)
    setup.run_rounds(rounds)
    setup.check_recovery()
    return setup.sent_count
