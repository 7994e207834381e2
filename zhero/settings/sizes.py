"""Parsing of sizes such as "256MiB"."""

from __future__ import annotations

import re

_SIZE = re.compile(r"(\d{1,9}(?:\.\d+)?) ?([KMGT])(i?)B", re.IGNORECASE)


def parse_size(value: object) -> int | None:
    """Return the number of bytes for an integer or a text such as "512MiB" or "2GB", and None for any other value."""
    if isinstance(value, str) and (found := _SIZE.fullmatch(value)):
        number, prefix, is_binary = found.groups()
        return round(float(number) * float((1024 if is_binary else 1000) ** ("KMGT".index(prefix.upper()) + 1)))
    return value if isinstance(value, int) and not isinstance(value, bool) else None
