"""Conversion of the values that a task passes to `Context.progress` into a `Progress`."""

from __future__ import annotations

from functools import lru_cache
from typing import SupportsFloat

from ...core.limits import NUMBER_MAX, PROGRESS_TEXT_MAX_LENGTH
from ...core.schema.values import Progress
from ...diagnostics.logger import LOG
from .failures import escape_surrogates


def parse_progress(task: str, done: SupportsFloat, total: SupportsFloat | None, text: object) -> Progress | None:
    """Return the progress to report, or None if the values are unusable. This function never raises an exception."""
    try:
        done_count, total_count = _to_counts(float(done), 0.0 if total is None else float(total))
        full_text = "" if text is None else str(text)
    except Exception:  # The conversions run the task's own code. A mistake in a display value must not fail a job.
        _warn_once(task)
        return None
    short_text = escape_surrogates(full_text[:PROGRESS_TEXT_MAX_LENGTH])[:PROGRESS_TEXT_MAX_LENGTH]
    return Progress(done_count, total_count, short_text)


def _to_counts(done: float, total: float) -> tuple[int, int]:
    if not done >= 0:
        raise ValueError(done)
    if not 0 < total < float("inf"):  # Libraries also use -1, infinity and NaN for an unknown total.
        return min(int(done), NUMBER_MAX), 0
    if done.is_integer() and total.is_integer() and max(done, total) <= NUMBER_MAX:
        return int(done), int(total)
    return min(round(100 * done / total), NUMBER_MAX), 100


@lru_cache(maxsize=1_000)
def _warn_once(task: str) -> None:
    LOG.warning("! invalid progress ignored task=%s: pass non-negative numbers, as in progress(40, 200)", task)
