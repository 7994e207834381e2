"""The handler of `AskHistory`: send a request to the history of members, and collect their replies.

The local history replies later than the call, because it reads its files in a thread.
"""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from ..schema.effects import Caller, PeerCaller
from ..schema.history import AskHistory, HistoryHooks, HistoryReplies, HistoryReply
from ..schema.members import Incarnation
from ..schema.requests import PeerRequest, PeerResponse
from ..schema.timestamps import earliest
from .context import Context
from .replies import Replies
from .routing import FIRST_REF

HISTORY_QUERIES_MAX_COUNT = 1_000
"""The maximum number of history requests in progress on a node. A further request reports all members as silent."""
_FIRST_REF = FIRST_REF // 2
"""The start of the request ids. They lie above those of other queries, and below those of forwarded calls."""


@dataclass(slots=True)
class _Query:
    caller: Caller
    until_ms: int
    awaiting: dict[Incarnation, str]  # the names of the members that have not replied yet
    answer: HistoryReplies


class HistoryCalls:
    """Forwards requests to the history of this node and of other members.

    Attributes:
        hooks: The history of this node, or None if it has none, as in the simulator.
    """

    def __init__(self, context: Context, replies: Replies) -> None:
        self._context = context
        self._member_list = context.members
        self._replies = replies
        self.hooks: HistoryHooks | None = None
        self.queries: dict[int, _Query] = {}
        self._ref = _FIRST_REF

    def ask(self, caller: Caller, call: AskHistory, now_ms: int) -> None:
        """Start a request. A request that another member has forwarded goes only to the local history."""
        if any(query.caller == caller for query in self.queries.values()):
            return  # The client has resent a call that is in progress.
        target = self._member_list.local.incarnation if isinstance(caller, PeerCaller) else call.member
        names = {item.incarnation: item.info.name for item in self._member_list if target in (None, item.incarnation)}
        if len(self.queries) >= HISTORY_QUERIES_MAX_COUNT:
            self._replies.send(caller, HistoryReplies([], sorted(names.values())))
            return
        # A request to one member is a search, which can take longer than a reply from memory.
        timeout_ms = self._context.profile.answer_ms * (1 if target is None else 2)
        self._ref += 1
        query = self.queries[self._ref] = _Query(caller, now_ms + timeout_ms, names, HistoryReplies([]))
        for incarnation in list(names):
            self._send(self._ref, query, incarnation, call.request)
        self.process_pending(now_ms)

    def handle_local_reply(self, ticket: int, data: bytes) -> None:
        """Add the reply of this node's history to its query."""
        local = self._member_list.local
        query = self.queries.get(ticket)
        if query is not None and query.awaiting.pop(local.incarnation, None) is not None:
            query.answer.replies.append(HistoryReply(local.info, data))

    def handle_response(self, sender: Incarnation, message: PeerResponse) -> None:
        """Add the reply of another member to its query. Ignore a response that belongs to no history query."""
        query = self.queries.get(message.ref)
        if query is None or sender not in query.awaiting:
            return
        name = query.awaiting.pop(sender)
        if isinstance(message.answer, HistoryReplies):
            query.answer.replies += message.answer.replies[:1]
            query.answer.unreachable += message.answer.unreachable[:1]
        else:
            query.answer.unreachable.append(name)

    def process_pending(self, now_ms: int) -> None:
        """Answer the queries that are complete or have timed out."""
        for ref, query in list(self.queries.items()):
            for incarnation in list(query.awaiting):
                if incarnation not in self._member_list or now_ms >= query.until_ms:
                    query.answer.unreachable.append(query.awaiting.pop(incarnation))
            if not query.awaiting:
                del self.queries[ref]
                self._replies.send(query.caller, query.answer)

    def _send(self, ref: int, query: _Query, to: Incarnation, request: bytes) -> None:
        if to != self._member_list.local.incarnation:
            self._context.outbox.send_reliable(to, PeerRequest(ref, AskHistory(request, to)), 100 + len(request))
        elif self.hooks is None:
            del query.awaiting[to]
        else:
            self.hooks.serve(ref, request)

    def deadline_ms(self) -> int | None:
        return earliest(*[query.until_ms for query in self.queries.values()])

    @property
    def has_successor(self) -> bool:
        """Whether a member that stays could take this node's history."""
        return any(not member.is_leaving for member in self._member_list.others)

    def delays_leaving(self) -> bool:
        """Return whether this stopping node must first hand its history over."""
        return self.hooks is not None and self.has_successor and not self.hooks.may_leave()
