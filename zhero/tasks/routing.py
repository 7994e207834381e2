"""The options `queue`, `expires`, `headers` and `extra` of one job."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime

from ..core.lazy_dataclass import dataclass
from ..core.limits import DURATION_MAX_MS
from ..core.schema.payloads import CarriedHeaders
from ..core.schema.requests import Enqueue
from ..errors import ParamsInvalid
from . import options
from .routing_options import parse_headers, parse_queue


@dataclass(frozen=True, slots=True)
class Routing:
    """The parsed options. `Task.options` describes them.

    Attributes:
        queue: Empty if the job uses the queue of its task.
        expires_ms: How long after its due time the job may start, or None.
        expires_at_ms: The time by which the job must start, in ms since the Unix epoch, or None.
    """

    queue: str = ""
    expires_ms: int | None = None
    expires_at_ms: int | None = None
    headers: CarriedHeaders = ()
    is_extra: bool = False

    def updated(self, given: Mapping[str, object]) -> Routing:
        """Return a copy with the options in `given`, or raise `ParamsInvalid`."""
        routing = self
        for name, value in given.items():
            try:
                routing = routing._with_option(name, value)
            except ValueError as error:
                shown = name if name == "headers" else f"{name}={value!r}"  # Headers can contain credentials.
                raise ParamsInvalid(f"{shown}: {error}") from None
        return routing

    def _with_option(self, name: str, value: object) -> Routing:
        if name == "queue":
            return replace(self, queue=parse_queue(value))
        if name == "headers":
            return replace(self, headers=parse_headers(dict(self.headers) | dict(parse_headers(value))))
        if name == "extra":
            return replace(self, is_extra=options.flag(value))
        if isinstance(value, datetime):
            return replace(self, expires_ms=None, expires_at_ms=options.timestamp_ms(value))
        return replace(self, expires_ms=options.expires_ms(value), expires_at_ms=None)

    def apply_to(self, call: Enqueue, wall_ms: float) -> None:
        """Set these options in `call`. `wall_ms` is the current time, in ms since the Unix epoch.

        Raises:
            ParamsInvalid: The job is delayed beyond its deadline, or the deadline is more than ten years away.
        """
        call.queue, call.expires_ms, call.carried, call.is_extra = (
            self.queue,
            self.expires_ms,
            self.headers,
            self.is_extra,
        )
        if self.expires_at_ms is None:
            return
        left_ms = self.expires_at_ms - math.ceil(wall_ms) - call.delay_ms
        if left_ms > DURATION_MAX_MS:
            raise ParamsInvalid("`expires` is more than ten years away")
        if left_ms <= 0 and call.delay_ms:
            raise ParamsInvalid("`expires` is earlier than the time at which the job is due, so it could never start")
        call.expires_ms = left_ms if left_ms > 0 else -1  # A deadline that has just passed is not the caller's mistake.
