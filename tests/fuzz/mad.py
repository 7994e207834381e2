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
from tests.unit.cluster import TICK, formed
from zhero.codec import frames as wire
from zhero.core.limits import Limits
from zhero.core.schema.messages import AppendEntries, Frame, Message, SnapshotChunk
from zhero.core.schema.requests import Enqueue
from zhero.core.schema.values import NO_PARAMS, Incarnation, ShardId

NUMBERS = (-(2**63), -1, 0, 1, 2, 2**31, 2**48 - 1, 2**48, 2**63 - 1, 2**64 - 1)
TEXTS = ("", "t", "tick", "all", "x" * 500, "two\nlines", "\x1b[2J")
REMEMBERED = 400
"""Number of recent messages that are kept for mutation."""
ROUND_MS = 50
AT_ONCE = 4
HEAL_MS = 40_000
END_MS = 30_000
"""Time limit for an answer after the faulty member is gone."""


class Lies:
    """Generates messages that resemble real traffic but contain false values."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._known: dict[type[Any], deque[Any]] = {}
        self._golden = [it for data in golden() for it in _messages(wire.decode(data, TAG))]

    def hear(self, frame: Frame) -> None:
        """Remember the messages in a frame, and the ids that they contain."""
        for message in _messages(frame):
            self._note(message)
            self._remember(Message, message)

    def _remember(self, kind: Any, value: Any) -> None:
        self._known.setdefault(kind, deque(maxlen=REMEMBERED)).append(value)

    def _note(self, value: Any) -> None:
        if isinstance(value, Incarnation | ShardId):
            self._remember(type(value), value)
        if type(value) is int and value >= 1 << 64:
            self._remember(int, value)
        elif isinstance(value, list | tuple):
            for it in value[:20]:
                self._note(it)
        elif dataclasses.is_dataclass(value):
            for field in dataclasses.fields(value):
                self._note(getattr(value, field.name))

    def _any(self, kind: Any, default: Any) -> Any:
        known = self._known.get(kind)
        return self._rng.choice(known) if known else default

    def next(self) -> Message:
        """Return a mutated message that the codec accepts."""
        while True:
            made = self._rng.choice(self._golden) if self._rng.random() < 0.3 else self._any(Message, self._golden[0])
            share = self._rng.choice((0.0, 0.02, 0.1, 0.3))
            try:
                frame = Frame(self._any(Incarnation, None), None, [self._changed(made, share)])
                return wire.decode(wire.encode(frame, TAG), TAG).messages[0]
            except wire.WireError:
                continue

    def _changed(self, value: Any, share: float) -> Any:
        """Return a copy of the value with about `share` of its parts replaced. Most ids come from the real cluster."""
        rng = self._rng
        hit = rng.random() < share
        if isinstance(value, Incarnation | ShardId):
            if rng.random() < max(0.3, share):
                return self._any(type(value), value)
            return type(value)(*[self._changed(it, share) for it in value]) if hit else value
        if isinstance(value, bool):
            return value ^ hit
        if isinstance(value, int):
            if value >= 1 << 64:
                return self._any(int, value) if rng.random() < max(0.3, share) else value
            return rng.choice((*NUMBERS, value + 1, value - 1, -value)) if hit else value
        if isinstance(value, Enum):
            return rng.choice(list(type(value))) if hit else value
        if isinstance(value, str):
            return rng.choice(TEXTS) if hit else value
        if isinstance(value, bytes):
            return rng.choice((b"", value[:-1], value * 2, rng.randbytes(len(value)))) if hit else value
        if isinstance(value, list):
            made = [self._changed(it, share) for it in value]
            if hit and made:
                place = rng.randrange(len(made))
                rng.choice((made.clear, made.reverse, partial(made.append, made[place]), partial(made.pop, place)))()
            return made
        if isinstance(value, tuple):
            return tuple(self._changed(it, share) for it in value)
        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            fields = [field.name for field in dataclasses.fields(value)]
            return type(value)(**{name: self._changed(getattr(value, name), share) for name in fields})
        return value


def _messages(frame: Frame) -> list[Message]:
    return [*frame.messages, *frame.reliable]


class Ward:
    """A cluster of two correct engines and one faulty engine."""

    def __init__(self, seed: int, *, disks: bool = False) -> None:
        self._rng = Random(seed)
        limits = Limits(backups=self._rng.choice((1, 2)), majority=self._rng.random() < 0.2)
        self.cluster = formed("a", "b", "m", specs=(TICK,), limits=limits, disks=disks)
        self.sane = [self.cluster.peers[name] for name in "ab"]
        self.mad = self.cluster.peers["m"]
        self.cluster.mad.add("m")
        self.lies = Lies(self._rng)
        self.said = 0
        self._heard = self._checked = 0

    def rave(self, rounds: int) -> None:
        """Let the faulty member send false messages while all three members enqueue and run jobs."""
        for _ in range(rounds):
            self._listen()
            for peer in (*self.sane, self.mad):
                if self._rng.random() < 0.5:
                    peer.put(
                        self._rng.choice(("t", "all", "once")), self._rng.choice((1, 3)), self._rng.choice((0, 0, 70))
                    )
            self.mad.do(self._say)
            self.cluster.run(ROUND_MS)
            self._say_all()

    def _listen(self) -> None:
        frames = self.cluster.frames
        for frame in frames[self._heard :][-100:]:
            self.lies.hear(frame)
        self._heard = len(frames)

    def _say(self, now_ms: int) -> Any:
        outbox = self.mad.engine._outbox  # pyright: ignore[reportPrivateUsage]
        for _ in range(self._rng.randint(1, AT_ONCE)):
            lie = self._fitting(self.lies.next())
            self.said += 1
            (outbox.send if self._rng.random() < 0.3 else outbox.send_reliable)(self._rng.choice(self.sane).life, lie)
        return self.mad.engine.tick(now_ms)

    def _fitting(self, lie: Message) -> Message:
        """Give most replication messages the member's real shard and next index, so that they are applied."""
        if isinstance(lie, AppendEntries | SnapshotChunk) and self._rng.random() < 0.9:
            log = self.mad.engine.shards.own
            lie = dataclasses.replace(lie, shard_id=log.id)
            if isinstance(lie, AppendEntries):
                lie.first_index = log.last_index + 1
        return lie

    def heal(self) -> None:
        """Kill the faulty member, and check that the others see each other and answer requests.

        Raises:
            AssertionError: The correct members did not recover.
        """
        self._say_all()
        self.cluster.kill("m")
        self.cluster.run(HEAL_MS)
        for peer in self.sane:
            assert sorted(peer.view) == ["a", "b"]
            for delay_ms in (0, 100):
                jobs = [(self.cluster.new_id(), NO_PARAMS)]
                peer.hear(Enqueue("t", jobs, delay_ms=delay_ms), END_MS)
        self._say_all()

    def _say_all(self) -> None:
        """Check that all new frames of the correct members can be encoded, despite the input that they received."""
        names = {peer.life.node for peer in self.sane}
        for frame in self.cluster.frames[self._checked :]:
            if frame.sender.node in names:
                wire.encode(frame, TAG)
        self._checked = len(self.cluster.frames)


def gone_mad(seed: int, rounds: int) -> int:
    """Run a cluster with a faulty member for some rounds, kill it, and return the number of its false messages.

    Raises:
        Exception: A correct member raised an error. The same seed reproduces it.
    """
    ward = Ward(seed, disks=seed % 3 == 0)
    ward.rave(rounds)
    ward.heal()
    return ward.said
