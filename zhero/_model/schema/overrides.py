"""Overrides, which change a concurrency limit or a rate limit at run time, and their calls and messages."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import field
from itertools import islice

from zhero._system.lazy_dataclass import dataclass

from .constraints import LimitSpec
from .limits import OVERRIDES_PAGE_COUNT
from .members import Incarnation

NO_KEY = b""
"""The `key` of an override that applies to a whole limit. No encoded value is empty."""
BUCKET_COUNT = 256
"""The number of parts of the table of overrides whose hashes members compare. It is part of the protocol."""


@dataclass(frozen=True, slots=True)
class LimitOverride:
    """Values that replace those of a limit in the code. Each value is 0 if it is not overridden.

    Attributes:
        name: The exact name of the limit. `task()` also names the limit of a task that has none in its code.
        key: The value of the limit's `by` argument as `Codec.read_param` returns it, or `NO_KEY`.
        running, starts, per_ms, burst: See `LimitSpec`. `starts` and `per_ms` are overridden together.
        at_ms: The version: the wall clock time of the change, raised above that of every known earlier change.
        until_ms: The wall clock time at which the override expires, or 0 if it does not.
        is_reset: Whether this record removes the override.
        moment_ms: For an erasure, its moment on this member's wall clock. In `OverrideUpdates`, it is on the engine
            clock of the receiver. It differs between members, so no hash includes it. 0 stands for `at_ms`.
    """

    name: str
    key: bytes = NO_KEY
    running: int = 0
    starts: int = 0
    per_ms: int = 0
    burst: int = 0
    at_ms: int = 0
    until_ms: int = 0
    is_reset: bool = False
    moment_ms: int = field(default=0, compare=False)


@dataclass(slots=True)
class SetLimit:
    """A call that replaces or removes one override in the whole cluster. `LimitOverride` describes the fields.

    The answer is an `ActionResult`. For a reset, `done` is whether there was an override.

    Attributes:
        for_ms: How long the override lasts; 0 means until it is reset.
    """

    name: str
    key: bytes = NO_KEY
    running: int = 0
    starts: int = 0
    per_ms: int = 0
    burst: int = 0
    for_ms: int = 0
    is_reset: bool = False


@dataclass(slots=True)
class ListOverrides:
    """A call that returns one page of the active overrides, sorted by limit and encoded key.

    Attributes:
        name: List only the overrides of this limit.
        offset: The number of overrides to skip.
        count: The size of the page. At most `OVERRIDES_PAGE_COUNT` overrides are returned, also for 0.
        key: List only the override of `name` with this key. `NO_KEY` selects all keys.
        member: The owner, when a member asks it for the use of the overrides. Callers leave it None.
    """

    name: str = ""
    offset: int = 0
    count: int = 0
    key: bytes = NO_KEY
    member: Incarnation | None = None


@dataclass(slots=True)
class OverrideUsage:
    """An active override, and the current use of its limit or key.

    Attributes:
        declared: The limit as the code declares it, or None if no task has it any more. For a task without a limit in
            its code, `running` and `starts` are 0.
        effective: The values that are enforced for the override's key, or None if no task has the limit.
        running: The number of jobs that hold a permit.
        waiting: The number of jobs that wait for a permit. It can include cancelled jobs.
        is_key_hidden: Whether the key is or may be sensitive. `override.key` is then the encoded text "(hidden)".
    """

    override: LimitOverride
    declared: LimitSpec | None = None
    effective: LimitSpec | None = None
    running: int = 0
    waiting: int = 0
    is_key_hidden: bool = False


@dataclass(slots=True)
class OverrideList:
    """The answer to `ListOverrides`.

    Attributes:
        total: The number of matching overrides on all pages.
        unreachable: The name of the owner if it did not reply. `running` and `waiting` are then 0.
    """

    overrides: list[OverrideUsage]
    total: int
    unreachable: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class GetOverrides:
    """Ask a member for the next buckets of its table, from `first_bucket` on, whose hashes differ from `hashes`.

    Attributes:
        at_ms: The sender's engine clock, or 0.
    """

    hashes: list[int]
    first_bucket: int
    at_ms: int = 0


@dataclass(slots=True)
class OverrideUpdates:
    """Overrides and tombstones for the receiver to merge.

    Attributes:
        next_bucket: In the last message of a reply to `GetOverrides`, the first bucket that was not compared, or
            `BUCKET_COUNT`. Otherwise 0.
        omits_erasures: Whether the receiver must request the erasures, because the sender does not know its clock.
    """

    overrides: list[LimitOverride]
    next_bucket: int = 0
    omits_erasures: bool = False


def in_pages(overrides: Iterable[LimitOverride]) -> Iterator[list[LimitOverride]]:
    """Split overrides into lists that each fit into one message."""
    remaining = iter(overrides)
    while page := [*islice(remaining, OVERRIDES_PAGE_COUNT)]:
        yield page


def estimate_override_bytes(override: LimitOverride) -> int:
    return len(override.name) + len(override.key) + 60
