"""The call that carries requests to the job history of the members, and the engine's interface to the local history.

The history belongs to the runtime (`zhero/_runtime/history/`). The engine only forwards its requests and replies, as
bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field
from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .members import Incarnation, MemberInfo
from .records import Interruption, JobRecord
from .values import Outcome


@dataclass(slots=True)
class AskHistory:
    """A call that sends a request to the history of one member, or of all members if `member` is None."""

    request: bytes
    member: Incarnation | None = None


@dataclass(slots=True)
class HistoryReply:
    """The reply of one member's history."""

    member: MemberInfo
    data: bytes


@dataclass(slots=True)
class HistoryReplies:
    """The answer to `AskHistory`. `unreachable` also names the members whose release has no history."""

    replies: list[HistoryReply]
    unreachable: list[str] = field(default_factory=list[str])


class HistoryHooks(NamedTuple):
    """The functions through which the engine reaches the history of its node. None of them may call the engine.

    Attributes:
        serve: Receives a ticket and a request. The runtime must later call `HistoryPort.handle_reply`.
        record_ending: Receives the last state and the outcome of a finished job that no worker has recorded, and the
            number of its scheduled run.
        may_leave: Returns whether a stopping node has handed its history over. After the result False, the runtime
            must call `HistoryPort.handle_handed_over`.
        record_interruption: Receives the state of a job whose attempt has ended without an outcome, the reason, and the
            worker's name if it is known.
    """

    serve: Callable[[int, bytes], None]
    record_ending: Callable[[JobRecord, Outcome, int], None]
    may_leave: Callable[[], bool]
    record_interruption: Callable[[JobRecord, Interruption, str], None] | None = None
