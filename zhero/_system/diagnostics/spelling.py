"""Suggestions for misspelled names, for "did you mean" hints in error messages."""

from collections.abc import Iterable


def closest_match(word: str, known: Iterable[str], min_similarity: float = 0.6) -> str | None:
    """Return the known word most similar to `word`, or None if none reaches `min_similarity` (0 to 1)."""
    try:
        from difflib import get_close_matches  # imported here, so that only a program with a typo pays for it
    except ImportError, OSError:  # out of file descriptors, or the interpreter is exiting: omit the hint
        return None
    return next(iter(get_close_matches(word, list(known), 1, min_similarity)), None)


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return the end of a message that suggests a similar known word, or "" if there is none."""
    similar = closest_match(word, [other for other in known if other != word])
    return f"; did you mean {similar!r}?" if similar else ""
