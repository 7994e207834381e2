"""Which known word somebody may have meant."""

from __future__ import annotations

from collections.abc import Iterable


def nearest(word: str, known: Iterable[str], likeness_min: float = 0.6) -> str | None:
    """The known word that is most like this one; None: none is like it enough (1: the same)."""
    try:
        from difflib import get_close_matches  # here, as a program without mistakes need not wait for it
    except (ImportError, OSError):  # no descriptor is left, or the program ends: the mistake is told without a hint
        return None
    return next(iter(get_close_matches(word, list(known), 1, likeness_min)), None)
