"""The handler of `AskHistory`: send a request to the history of members, and collect their replies.

The local history replies later than the call, because it reads its files in a thread.
"""

from __future__ import annotations

from ..lazy_dataclass import dataclass
from ..limits import Profile
from ..membership.member_list import Member, MemberList
from ..schema.effects import Caller, Outbox, PeerCaller
from ..schema.gossip import HISTORY_PROTOCOL
from ..schema.history import AskHistory, HistoryHooks, HistoryReplies, HistoryReply
from ..schema.members import Incarnation
from ..schema.requests import PeerRequest, PeerResponse
from ..schema.timestamps import earliest
from .replies import Replies
from .routing import FIRST_REF

HISTORY_QUERIES_MAX_COUNT = 1_000
"""The maximum number of history requests in progress on a node. A further request reports all members as silent."""
PROTOCOL_POLL_MS = 20
"""The interval at which a request checks whether the first heartbeat of a new member has shown its protocol level."""
_FIRST_REF = FIRST_REF // 2
"""The start of the request ids. They lie above those of other queries, and below those of forwarded calls."""


@dataclass(slots=True)
class _Query:
    caller: Caller
    request: bytes
    until_ms: int
    awaiting: dict[Incarnation, str]  # the names of the members that have not replied yet
    unsent: set[Incarnation]
    answer: HistoryReplies


class HistoryCalls:
    """Forwards requests to the history of this node and of other members.

    Attributes:
        hooks: The history of this node, or None if it has none, as in the simulator.
    """

    def __init__(self, member_list: MemberList, replies: Replies, profile: Profile, outbox: Outbox) -> None:
        self._member_list = member_list
        self._replies = replies
        self._profile = profile
        self._outbox = outbox
        self.hooks: HistoryHooks | None = None
        self.queries: dict[int, _Query] = {}
        self._ref = _FIRST_REF
        self._poll_at_ms: int | None = None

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
        timeout_ms = self._profile.answer_ms * (1 if target is None else 2)
        self._ref += 1
        self.queries[self._ref] = _Query(caller, call.request, now_ms + timeout_ms, names, {*names}, HistoryReplies([]))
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
        """Send the unsent requests, and answer the queries that are complete or have timed out."""
        self._poll_at_ms = None
        for ref, query in list(self.queries.items()):
            for incarnation in list(query.awaiting):
                member = self._member_list.get(incarnation)
                if member is None or now_ms >= query.until_ms or self._is_too_old(member):
                    query.answer.unreachable.append(query.awaiting.pop(incarnation))
                elif incarnation in query.unsent:
                    self._send(ref, query, member, now_ms)
            if not query.awaiting:
                del self.queries[ref]
                self._replies.send(query.caller, query.answer)

    def _is_too_old(self, member: Member) -> bool:
        """Return whether the member could not decode the request."""
        is_local = member is self._member_list.local
        return not is_local and member.protocol is not None and member.protocol < HISTORY_PROTOCOL

    def _send(self, ref: int, query: _Query, member: Member, now_ms: int) -> None:
        if member is not self._member_list.local:
            if member.protocol is None:
                self._poll_at_ms = now_ms + PROTOCOL_POLL_MS
                return
            request = PeerRequest(ref, AskHistory(query.request, member.incarnation))
            self._outbox.send_reliable(member.incarnation, request, 100 + len(query.request))
        elif self.hooks is None:
            del query.awaiting[member.incarnation]
        else:
            self.hooks.serve(ref, query.request)
        query.unsent.remove(member.incarnation)

    def deadline_ms(self) -> int | None:
        return earliest(self._poll_at_ms, *[query.until_ms for query in self.queries.values()])

    @property
    def has_successor(self) -> bool:
        """Whether a member that stays could take this node's history."""
        return any(not (member.is_leaving or self._is_too_old(member)) for member in self._member_list.others)

    def delays_leaving(self) -> bool:
        """Return whether this stopping node must first hand its history over."""
        return self.hooks is not None and self.has_successor and not self.hooks.may_leave()
