"""The headers that the queued jobs of a shard share: each is kept once, and jobs name it by its number.

Bound: one for each kind of job that was ever put, which is what tasks and their options allow.
"""

from __future__ import annotations

from ..schema.values import Header


class Headers:
    """Header <-> number, in the order in which they were first used; it only grows."""

    def __init__(self) -> None:
        self.by_number: list[Header] = []
        self._numbers: dict[Header, int] = {}
        self._last: tuple[Header | None, int] = None, 0

    def number(self, header: Header) -> int:
        """The number of a header, given now if it had none."""
        last, number = self._last
        if header is last:  # a hash of it costs more than all the rest of putting one job
            return number
        if header not in self._numbers:
            self._numbers[header] = len(self.by_number)
            self.by_number.append(header)
        number = self._numbers[header]
        self._last = header, number
        return number

    def of(self, held: bytes) -> Header:
        """The header of a queued job, which begins with its number."""
        return self.by_number[int.from_bytes(held[:4])]

    def numbers_of(self, task: str) -> set[bytes]:
        """How queued jobs of that task begin."""
        return {number.to_bytes(4) for header, number in self._numbers.items() if header.task == task}

    def from_number(self, first: int) -> list[Header]:
        """All from that number on."""
        return self.by_number[first:]
