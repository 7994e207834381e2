"""The text form of a duration in log lines and in the output of commands. The dashboard's `format.js` matches it."""

_UNITS = (("d", 86_400, "h", 3_600, 30_000), ("h", 3_600, "m", 60, 500), ("m", 60, "s", 1, 50))
"""Each unit and the next smaller one, with their lengths in seconds, and the milliseconds that round up to the unit."""


def format_duration(ms: float) -> str:
    """Format a duration, such as "350ms", "2.5s" or "1h30m". The command line accepts this form as well."""
    for unit, size_s, smaller, smaller_s, margin_ms in _UNITS:
        if ms >= 1_000 * size_s - margin_ms:
            whole, rest = divmod(int(ms / 1_000 / smaller_s + 0.5), size_s // smaller_s)
            return f"{whole}{unit}{rest}{smaller}" if rest else f"{whole}{unit}"
    if ms >= 999.5:
        return f"{ms / 1_000:.3g}s"
    return f"{ms:.0f}ms" if ms >= 10 else f"{ms:.2g}ms"
