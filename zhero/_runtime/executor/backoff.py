"""The delay between retries of a failed job."""

from __future__ import annotations

import random
from datetime import timedelta

from zhero._system.lazy_dataclass import dataclass
from zhero._system.units import DURATION_TEXT, read_duration_text


@dataclass(frozen=True, slots=True)
class Backoff:
    """The delays between retries of a failed job: exponential backoff with jitter.

    Pass an instance as the `backoff` option of a task. The values are validated when the task is defined.

    The delay after the n-th failed try is `first_ms * factor ** (n - 1)`, capped at `max_ms`. That delay is then
    shortened by a random fraction of up to `jitter`.

    Example:
        ```python
        @zhero.task(retries=5, backoff=zhero.Backoff(first_ms=500, factor=3, max_ms=60_000))
        def send_email(to: str) -> None: ...
        ```

    Attributes:
        first_ms: The delay before the first retry, in milliseconds, as a `timedelta` or as a string such as "30s".
        factor: The multiplier for each further delay. It must be at least 1.
        max_ms: The longest delay, in milliseconds, as a `timedelta` or as a string such as "30s".
        jitter: The largest fraction of a delay that is randomly removed, from 0 to 1. Jitter keeps jobs that failed
            together from being retried together.
    """

    first_ms: int | timedelta | str = 1_000
    factor: float = 2.0
    max_ms: int | timedelta | str = 3_600_000
    jitter: float = 0.5


def retry_delay_ms(backoff: Backoff, tries: int, rng: random.Random) -> int:
    """Return the delay before the next retry. `tries` is the number of failed tries, starting at 1."""
    try:
        base_ms = min(float(to_ms(backoff.max_ms)), to_ms(backoff.first_ms) * backoff.factor ** (tries - 1))
    except OverflowError:
        base_ms = to_ms(backoff.max_ms)
    return round(base_ms * (1 - backoff.jitter * rng.random()))


def to_ms(given: int | timedelta | str) -> int:
    """Convert a delay of a `Backoff` to milliseconds, or raise `ValueError` for a string that is not a duration."""
    if isinstance(delay := read_duration_text(given), str):
        raise ValueError(f"expected a number of milliseconds, a timedelta, or {DURATION_TEXT}, not {delay!r}")
    return -(-delay // timedelta(milliseconds=1)) if isinstance(delay, timedelta) else delay
