"""Reads the marks that jobs leave. `adapters/common.py` writes them."""

from dataclasses import dataclass
from pathlib import Path

from .adapters.common import MARK

READ_COUNT = 4_096
"""Number of marks that one read covers."""
_UNUSED = bytes(MARK.size)


@dataclass(frozen=True, slots=True)
class Mark:
    """The record that a job writes when it runs. The jobs of the kill trial write another when they finish."""

    number: int
    process: int
    at: float
    end: bool


class Marks:
    """The marks in one directory, which has a file for each process that has run a job."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self._counts: dict[Path, int] = {}
        self._skipped: dict[Path, int] = {}

    def count(self) -> int:
        """Return the number of marks since `skip` was last called. This reads only the new ones."""
        for path in self.folder.iterdir():
            count = self._counts.get(path, 0)
            with path.open("rb", buffering=0) as file:
                while True:
                    file.seek(count * MARK.size)
                    found = _count_used(file.read(READ_COUNT * MARK.size))
                    count += found
                    if found < READ_COUNT:
                        break
            self._counts[path] = count
        return sum(self._counts.values()) - sum(self._skipped.values())

    def read(self) -> list[Mark]:
        """Return the marks since `skip` was last called, oldest first."""
        self.count()
        marks: list[Mark] = []
        for path, count in self._counts.items():
            with path.open("rb") as file:
                data = file.read(count * MARK.size)[self._skipped.get(path, 0) * MARK.size :]
            marks += [
                Mark(-number - 1 if number < 0 else number, process, at, number < 0)
                for number, process, at in MARK.iter_unpack(data)
            ]
        return sorted(marks, key=lambda mark: mark.at)

    def skip(self) -> None:
        """Ignore the marks so far. Call this only while no job is running."""
        self.count()
        self._skipped = dict(self._counts)


def _count_used(data: bytes) -> int:
    """Return the number of marks before the first unused position."""
    # The search can match early, in the last bytes of a mark, so round up.
    start = data.find(_UNUSED)
    return len(data) // MARK.size if start < 0 else -(-start // MARK.size)
