"""The mapping from the types of incoming messages to the components that handle them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from .components import Components
from .limits import Limits
from .schema.effects import Peer
from .schema.facts import PeerMisbehaved
from .schema.messages import (
    Began,
    CannotStop,
    CheckLoans,
    Copied,
    Entries,
    Follow,
    Followers,
    GiveBack,
    Grant,
    Message,
    NotHeld,
    NotYours,
    NoWork,
    Recall,
    Received,
    Reported,
    Settled,
    Unfollow,
    WindowUpdate,
    WorkAvailable,
)
from .schema.requests import Answered, Ask, GiveUp, Hello, Leave, Request, Welcome
from .schema.values import Life

_Hear = Callable[[Life, Any, int], None]


class MessageRouter:
    """The handlers of incoming messages. `Engine.receive` looks them up and calls them.

    Attributes:
        handlers: The handler for each type of message that a member may send, except membership messages.
    """

    def __init__(self, components: Components, limits: Limits) -> None:
        self._roster = components.roster
        self._calls = components.calls
        self._draining = components.draining
        self._outbox = components.outbox
        self._agenda = components.outbox.agenda
        self._limits = limits
        self.handlers = self._table(components)

    def _table(self, components: Components) -> dict[type[Any], _Hear]:
        """Build the table of handlers for messages from members, by message type."""
        calls, replicas, loans = components.calls, components.replicas, components.loans
        seldom: dict[type[Any], _Hear] = {
            Follow: replicas.on_follow,
            Copied: replicas.on_copied,
            Followers: lambda sender, it, now_ms: replicas.on_followers(sender, it),
            Unfollow: lambda sender, it, now_ms: replicas.on_unfollow(sender, it),
            **components.placement.hear,
            Recall: lambda sender, it, now_ms: loans.on_recall(sender, it),
            NotYours: lambda sender, it, now_ms: loans.on_not_yours(sender, it),
            CheckLoans: lambda sender, it, now_ms: loans.on_check(sender, it),
            CannotStop: components.reports.on_cannot_stop,
            NotHeld: components.reports.on_not_held,
        }
        return {
            Ask: calls.on_ask,
            Answered: calls.on_answered,
            GiveUp: lambda sender, it, now_ms: calls.give_up(Peer(sender, it.ref)),
            Entries: replicas.on_entries,
            Received: components.replication.on_received,
            Grant: lambda sender, it, now_ms: loans.on_grant(sender, it),
            Settled: lambda sender, it, now_ms: loans.on_settled(sender, it),
            NoWork: lambda sender, it, now_ms: loans.flow_control.on_no_work(sender, it),
            WorkAvailable: lambda sender, it, now_ms: loans.flow_control.on_work_available(sender, it),
            WindowUpdate: lambda sender, it, now_ms: components.dispatcher.on_window_update(sender, it),
            Began: components.reports.on_began,
            Reported: components.reports.on_reported,
            GiveBack: components.reports.on_give_back,
            **{kind: partial(self._hear_for_all, hear) for kind, hear in seldom.items()},
        }

    def _hear_for_all(self, hear: _Hear, sender: Life, message: Message, now_ms: int) -> None:
        """Run the handler with the cluster flag set, so that it need not know which components its message affects."""
        self._agenda.cluster = True
        hear(sender, message, now_ms)

    def handle_unexpected(self, sender: Life, message: Message, now_ms: int) -> None:
        self._outbox.tell(PeerMisbehaved(sender, f"sent an unexpected {type(message).__name__}"))

    def handle_client_message(self, sender: Life, message: Message, now_ms: int) -> None:
        """Handle a message from a process that is not a member."""
        if isinstance(message, Request):
            if isinstance(message.call, Leave):
                self._outbox.tell(PeerMisbehaved(sender, "sent Leave, which clients are not allowed to send"))
            else:
                self._draining.on_client(sender, now_ms)
                self._calls.take((sender, message.ref), message.call, now_ms)
        elif isinstance(message, Hello):
            self._outbox.send(sender, Welcome(self._roster.mine.member, self._limits.payload_max_bytes, now_ms))
            self._draining.on_client(sender, now_ms)
        elif isinstance(message, GiveUp):
            self._calls.give_up((sender, message.ref))
        elif sender not in self._roster.gone:  # Late messages from a departed member are expected.
            self.handle_unexpected(sender, message, now_ms)
