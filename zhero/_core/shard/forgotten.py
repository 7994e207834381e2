"""A summary of the logs that a bounded record has evicted, which shows that other logs were never in that record.

The summary is a Bloom filter, stored as `bytes`. It never misses an evicted log, and depends on no clock. It reports
another log as evicted with a probability of 0.02% after 10,000 evictions, 1% after 40,000, and 8% after 100,000.
"""

from collections.abc import Iterable

_POSITION_BITS = 19  # This is part of the stored format.
_SIZE_BYTES = (1 << _POSITION_BITS) // 8
NOTHING = b""
EVERYTHING = b"\xff" * _SIZE_BYTES


def _positions(log_id: int) -> list[tuple[int, int]]:
    """Return the byte and the bit of a log's three positions. Its id is already a hash."""
    return [divmod((log_id >> part * _POSITION_BITS) % (1 << _POSITION_BITS), 8) for part in range(3)]


def with_logs(summary: bytes, logs: Iterable[int]) -> bytes:
    """Return a summary that also has these logs."""
    bits = bytearray(summary.ljust(_SIZE_BYTES, b"\0"))
    for log_id in logs:
        for byte, bit in _positions(log_id):
            bits[byte] |= 1 << bit
    return bytes(bits)


def union(summary: bytes, other: bytes | None, *, is_full: bool = False) -> bytes:
    """Add the summary of another record. zhero 0.4.0 keeps none, so a full record may have evicted any log."""
    if not other:
        return EVERYTHING if other is None and is_full else summary
    if len(other) != _SIZE_BYTES:
        return EVERYTHING
    return (int.from_bytes(summary) | int.from_bytes(other)).to_bytes(_SIZE_BYTES)


def among(summary: bytes, logs: Iterable[int]) -> list[int]:
    """Return those of `logs` that may have been evicted."""
    return [log_id for log_id in logs if summary and all(summary[byte] >> bit & 1 for byte, bit in _positions(log_id))]
