"""The text form of a duration in log lines and in the output of commands."""

from __future__ import annotations


def format_duration(ms: float) -> str:
    """Format a duration in the largest unit that fits, such as "1.5h"."""
    for unit, size_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)):
        if ms >= size_ms:
            return f"{ms / size_ms:.0f}{unit}" if ms >= 100 * size_ms else f"{ms / size_ms:.3g}{unit}"
    return f"{ms:.0f}ms" if ms >= 10 else f"{ms:.2g}ms"
