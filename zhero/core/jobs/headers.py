"""The table of job headers (task name and options) that the queued jobs of a shard share.

Each header is stored once. A queued job is packed into one `bytes` value, which refers to its header by number. The
table only grows. Its size is bounded by the number of distinct combinations of task and options.
"""

from __future__ import annotations

from ..schema.values import Header


class HeaderTable:
    """A table that gives each job header (task and options) a number, and supports lookups in both directions.

    The headers are numbered in the order in which they are added.
    """

    def __init__(self) -> None:
        self.by_number: list[Header] = []
        self._numbers: dict[Header, int] = {}
        self._last: tuple[Header | None, int] = None, 0

    def intern(self, header: Header) -> int:
        """Return the number of `header` in this table. A new header is added and gets the next number."""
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
        """Return the header of a job that is packed into bytes. The first four bytes are the header's number."""
        return self.by_number[int.from_bytes(packed[:4])]

    def prefixes_of(self, task: str) -> set[bytes]:
        """Return the byte prefixes that identify the queued jobs of `task`.

        A queued job is stored as bytes, and its first four bytes are the number of its header in this table.
        """
        return {number.to_bytes(4) for header, number in self._numbers.items() if header.task == task}

    def from_number(self, first: int) -> list[Header]:
        """Return the headers whose number is `first` or higher."""
        return self.by_number[first:]
