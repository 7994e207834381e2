"""Malformed frames, made from the golden frames and a random seed.

| mutation     | result                                                                        |
|--------------|-------------------------------------------------------------------------------|
| random       | random bytes, half of the time after a valid header                           |
| truncated    | a frame that ends early or has extra bytes                                    |
| flipped      | a frame with 1 to 8 changed bits, bytes or runs of bytes                      |
| structured   | valid msgpack of the wrong shape: fields replaced, removed, moved or nested   |
| false length | lengths that exceed the data, very deep nesting, and unknown extension types  |

All mutations are equally likely. The same seed always gives the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from msgpack import ExtType, Timestamp, packb, unpackb

from zhero._model.codec import frames as wire

GOLDEN = Path(__file__).parents[1] / "unit" / "golden"
TAG = wire.cluster_tag("garden")
"""The cluster tag of the golden frames."""
HEADER = b"zh\x01"
RANDOM_MAX_BYTES = 300
NESTING_DEPTH = 3_000
"""A nesting depth that exceeds msgpack's limit."""


def golden() -> list[bytes]:
    """Return one golden frame of each message type, sorted by file name."""
    return [path.read_bytes() for path in sorted(GOLDEN.glob("*.bin"))]


class FrameMutator:
    """An endless source of mutated frames.

    Args:
        tag: The tag of the target cluster.
        seeds: The frames to mutate. The default is the golden frames.
    """

    def __init__(self, seed: int, tag: bytes = TAG, seeds: list[bytes] | None = None) -> None:
        self._rng = Random(seed)
        self._rows = [_tagged(unpackb(data[len(HEADER) :]), tag) for data in (golden() if seeds is None else seeds)]
        self._encoded = [HEADER + packb(row) for row in self._rows]
        self._mutations: list[Callable[[], bytes]] = [
            self._random,
            self._truncated,
            self._flipped,
            self._structured,
            self._false_length,
        ]

    def mutated(self) -> bytes:
        """Return the next mutated frame."""
        return self._rng.choice(self._mutations)()

    def _random(self) -> bytes:
        data = self._rng.randbytes(self._rng.randrange(RANDOM_MAX_BYTES))
        return HEADER + data if self._rng.random() < 0.5 else data

    def _truncated(self) -> bytes:
        data = self._rng.choice(self._encoded)
        if self._rng.random() < 0.2:
            return data + self._rng.randbytes(self._rng.randrange(1, 20))
        return data[: self._rng.randrange(len(data))]

    def _flipped(self) -> bytes:
        rng, data = self._rng, bytearray(self._rng.choice(self._encoded))
        for _ in range(rng.randint(1, 8)):
            index = rng.randrange(len(data))
            match rng.randrange(4):
                case 0:
                    data[index] ^= 1 << rng.randrange(8)
                case 1:
                    data[index] = rng.randrange(256)
                case 2:
                    data[index] = rng.randrange(0xC0, 0xE0)  # a msgpack type marker
                case _:
                    end = min(len(data), index + rng.randint(1, 8))
                    data[index:end] = rng.randbytes(rng.randrange(8))
                    if not data:
                        return b""
        return bytes(data)

    def _structured(self) -> bytes:
        rng = self._rng
        row = unpackb(packb(rng.choice(self._rows)))
        for _ in range(rng.randint(1, 3)):
            inner, index = self._choose_field(row)
            match rng.randrange(6):
                case 0:
                    del inner[index]
                case 1:
                    inner.insert(index, self._junk())
                case 2:
                    inner.append(self._junk())
                case 3:
                    other = rng.randrange(len(inner))
                    inner[index], inner[other] = inner[other], inner[index]
                case 4:
                    inner[index] = [inner[index]] * rng.randrange(4)
                case _:
                    inner[index] = self._junk()
            if not row:
                break
        return HEADER + packb(row)

    def _choose_field(self, row: list[Any]) -> tuple[list[Any], int]:
        """Choose a random field at any depth, and return its array and its index."""
        inner = row
        while True:
            index = self._rng.randrange(len(inner))
            deeper = inner[index]
            if not isinstance(deeper, list) or not deeper or self._rng.random() < 0.2:
                return inner, index
            inner = deeper

    def _junk(self) -> Any:
        rng = self._rng
        factories: list[Callable[[], Any]] = [
            lambda: None,
            lambda: rng.random() < 0.5,
            lambda: rng.choice((-1, 0, 1, 2**31, 2**63 - 1, 2**63, 2**64 - 1, -(2**63))),
            lambda: rng.randrange(200),
            lambda: rng.choice((0.0, -1.5, float("nan"), float("inf"))),
            lambda: rng.choice(("", "any", "x" * 300, "é\u2028", "\0", "-" * 70_000)),
            lambda: rng.randbytes(rng.choice((0, 1, 8, 15, 16, 17, 300))),
            list,
            lambda: [[]] * rng.randrange(1, 200),
            lambda: {"a": 1},
            lambda: {1: 2},
            lambda: ExtType(rng.randrange(0, 100), rng.randbytes(rng.randrange(10))),
            lambda: Timestamp(rng.randrange(2**32), 0),
        ]
        return rng.choice(factories)()

    def _false_length(self) -> bytes:
        rng = self._rng
        data = rng.choice(self._encoded)
        index = rng.randrange(len(HEADER), len(data))
        size = rng.choice((0xFFFF, 0xFFFFFF, 0x7FFFFFFF, 0xFFFFFFFF))
        bad_headers = [
            b"\xdd" + size.to_bytes(4),  # array
            b"\xdf" + size.to_bytes(4),  # map
            b"\xc6" + size.to_bytes(4),  # bin
            b"\xdb" + size.to_bytes(4),  # str
            b"\xc9" + size.to_bytes(4) + b"\x05",  # ext
            b"\x91" * rng.randrange(1, NESTING_DEPTH),
            b"\x81\xa1a" * rng.randrange(1, NESTING_DEPTH),
            b"\xd4" + rng.randbytes(2),
            b"\xc1",
        ]
        return data[:index] + rng.choice(bad_headers) + data[index:]


def _tagged(row: list[Any], tag: bytes) -> list[Any]:
    return [tag, *row[1:]]
