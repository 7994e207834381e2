"""The options that a caller can set for a job. Every way to enqueue a job parses them here."""

import math
from collections.abc import Collection, Mapping
from datetime import datetime
from typing import Any, NamedTuple, TypedDict, cast

from zhero._model.schema.constraints import UniqueRule
from zhero._model.schema.limits import CARRIED_MAX_BYTES, DURATION_MAX_MS
from zhero._model.schema.payloads import INTERNAL_HEADER_PREFIX, CarriedHeaders, carried_size
from zhero._model.schema.tags import Tags
from zhero._system.errors import ParamsInvalid
from zhero._system.units import Duration

from . import options, parsers, times
from .tags import parse_tags
from .unique import Unique, parse_unique


class JobKeywords(TypedDict, total=False):
    """The job options as keyword arguments. `Task.options` documents them. None leaves an option as it is."""

    run_in: Duration | None
    run_at: float | datetime | None
    priority: int | None
    id: str | None
    announce: bool | None
    unique: bool | str | Collection[str] | Unique | None
    queue: str | None
    expires: Duration | datetime | None
    headers: Mapping[str, str] | None
    tags: Mapping[str, str] | None
    extra: bool | None
    enqueue_on_commit: bool | None


JOB_OPTION_NAMES = tuple(JobKeywords.__annotations__)


class JobOptions(NamedTuple):
    """The parsed `JobKeywords`. `key` is the option `id`, and times are in milliseconds since the Unix epoch."""

    run_in_ms: int | None = None
    run_at_ms: int | None = None
    priority: int | None = None
    key: str | None = None
    announce: bool | None = None
    unique: UniqueRule | None = None
    queue: str = ""
    expires_ms: int | None = None
    expires_at_ms: int | None = None
    headers: CarriedHeaders = ()
    is_extra: bool = False
    enqueue_on_commit: bool | None = None
    tags: Tags = ()

    def updated(self, given: Mapping[str, object]) -> JobOptions:
        """Return a copy with the given `JobKeywords`.

        Raises:
            ParamsInvalid: An option is unknown or invalid. The message names it.
        """
        changes: dict[str, Any] = {}
        for name, value in given.items():
            if name not in JOB_OPTION_NAMES:
                raise ParamsInvalid(options.describe_unknown(name, JOB_OPTION_NAMES, "job option"))
            if name == "tags" and value is not None:
                changes["tags"] = parse_tags(value, self.tags)
                continue
            try:
                changes |= {} if value is None else self._parse(name, value)
            except ValueError as error:
                shown = name if name == "headers" else f"{name}={value!r}"  # Headers can contain credentials.
                raise ParamsInvalid(f"{shown}: {error}") from None
        result = JobOptions(**changes) if self is NO_OPTIONS else self._replace(**changes)
        if result.run_in_ms is not None and result.run_at_ms is not None:
            raise ParamsInvalid("`run_in` and `run_at` cannot be combined: pass only one of them")
        if result.unique is not None and result.key is not None:
            raise ParamsInvalid("`id` and `unique` cannot be combined, because both deduplicate jobs: remove one")
        return result

    def _parse(self, name: str, value: object) -> dict[str, object]:
        """Return the fields that one option sets, or raise `ValueError`."""
        match name:
            case "run_in":
                return {"run_in_ms": times.wait_ms(value)}
            case "run_at":
                return {"run_at_ms": times.timestamp_ms(value)}
            case "priority":
                return {"priority": parsers.priority(value)}
            case "id":
                return {"key": _parse_id(value)}
            case "announce" | "enqueue_on_commit":
                return {name: parsers.flag(value)}
            case "unique":
                return {"unique": _parse_rule(value)}
            case "queue":
                return {"queue": parsers.queue(value)}
            case "expires" if isinstance(value, datetime):
                return {"expires_ms": None, "expires_at_ms": times.timestamp_ms(value)}
            case "expires":
                return {"expires_ms": parsers.limit_ms(value, "to keep the task's option"), "expires_at_ms": None}
            case "headers":
                return {"headers": _parse_headers(dict(self.headers) | dict(_parse_headers(value)))}
            case _:
                assert name == "extra"
                return {"is_extra": parsers.flag(value)}

    def delay_ms(self, wall_ms: float) -> int:
        """Return how many milliseconds the job must wait before it starts, or 0 if it can start immediately.

        `wall_ms` is the current time, in milliseconds since the Unix epoch.

        Raises:
            ParamsInvalid: `run_at` is more than ten years away, or does not appear to be in milliseconds.
        """
        # The enqueuing process converts `run_at` to a delay, because the clocks of other hosts can differ from its own.
        # The delay is rounded up, so that a job never starts early.
        if self.run_at_ms is None:
            return self.run_in_ms or 0
        try:
            return times.until_ms(self.run_at_ms, wall_ms)
        except ValueError as error:
            raise ParamsInvalid(f"run_at={self.run_at_ms}: {error}") from None

    def times_ms(self, wall_ms: float) -> tuple[int, int | None]:
        """Return the job's delay, and how long after it the job may still start (None if the task decides that).

        Raises:
            ParamsInvalid: The job is delayed beyond its deadline, or the deadline is more than ten years away.
        """
        delay_ms = self.delay_ms(wall_ms)
        if self.expires_at_ms is None:
            return delay_ms, self.expires_ms
        left_ms = self.expires_at_ms - math.ceil(wall_ms) - delay_ms
        if left_ms > DURATION_MAX_MS:
            raise ParamsInvalid("`expires` is more than ten years away")
        if left_ms <= 0 and delay_ms:
            raise ParamsInvalid("`expires` is earlier than the time at which the job is due, so it could never start")
        # A deadline that has just passed is not the caller's mistake.
        return delay_ms, left_ms if left_ms > 0 else -1


NO_OPTIONS = JobOptions()


def _parse_id(value: object) -> str:
    if not isinstance(value, str) or not value:
        raise ValueError("expected a non-empty string")
    try:
        value.encode()
    except UnicodeEncodeError:
        raise ValueError("a job id must be valid Unicode text, without lone surrogates") from None
    return value


def _parse_rule(value: object) -> UniqueRule:
    rule = parse_unique(value)
    if rule is None:
        raise ValueError("expected True, parameter names or a zhero.Unique")
    return rule


def _parse_headers(value: object) -> CarriedHeaders:
    """Convert a dict of headers to name-value pairs, or raise `ValueError`."""
    if not isinstance(value, Mapping):
        raise ValueError("expected a dict of strings")
    headers: CarriedHeaders = tuple(cast("Mapping[str, Any]", value).items())
    if not all(_is_text(text) for pair in headers for text in pair):
        raise ValueError("the names and values of headers must be strings")
    if any(name.startswith(INTERNAL_HEADER_PREFIX) for name, _ in headers):
        raise ValueError(f"names that begin with {INTERNAL_HEADER_PREFIX!r} are reserved")
    if carried_size(headers) > CARRIED_MAX_BYTES:
        raise ValueError(f"headers can have at most {CARRIED_MAX_BYTES} bytes: pass large values as arguments")
    return headers


def _is_text(value: object) -> bool:
    return isinstance(value, str) and value.encode(errors="replace").decode() == value
