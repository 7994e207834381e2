"""The table of headers that the queued jobs of a shard share.

Each header is stored once, and a packed job refers to it by number. The table only grows. Its size is bounded by the
number of distinct combinations of task and options.
"""

from __future__ import annotations

from ..schema.values import Header


class HeaderTable:
    """A two-way map between headers and their numbers, which are allocated in order of first use."""

    def __init__(self) -> None:
        self.by_number: list[Header] = []
        self._numbers: dict[Header, int] = {}
        self._last: tuple[Header | None, int] = None, 0

    def intern(self, header: Header) -> int:
        """Return the number of `header`, and allocate one if the header is new."""
        last, number = self._last
        if header is last:  # hashing a header costs more than the rest of inserting one job
            return number
        if header not in self._numbers:
            self._numbers[header] = len(self.by_number)
            self.by_number.append(header)
        number = self._numbers[header]
        self._last = header, number
        return number

    def header_of(self, packed: bytes) -> Header:
        """Return the header of a packed job, whose first four bytes are the header number."""
        return self.by_number[int.from_bytes(packed[:4])]

    def prefixes_of(self, task: str) -> set[bytes]:
        """Return the four-byte header numbers with which the packed jobs of `task` begin."""
        return {number.to_bytes(4) for header, number in self._numbers.items() if header.task == task}

    def from_number(self, first: int) -> list[Header]:
        """Return the headers whose number is `first` or higher."""
        return self.by_number[first:]
