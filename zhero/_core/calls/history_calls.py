"""The engine's side of the job history: its requests, and the state that it reads."""

from zhero._model.schema.effects import Caller, PeerCaller
from zhero._model.schema.history import AskHistory, HistoryHooks, HistoryReplies, HistoryReply

from ..membership.member_list import MemberList
from .gather import Gather


class HistoryCalls:
    """The handler of `AskHistory`. The local history replies after the call, because it reads its files in a thread.

    Attributes:
        hooks: The history of this node, or None if it has none, as in the simulator.
    """

    def __init__(self, member_list: MemberList, gather: Gather) -> None:
        self._member_list = member_list
        self._gather = gather
        self.hooks: HistoryHooks | None = None

    def ask(self, caller: Caller, call: AskHistory, now_ms: int) -> None:
        """Start a request. A request that another member has forwarded goes only to the local history."""
        if self._gather.has_query(caller):
            return  # The client has resent a call that is in progress.
        local = self._member_list.local.incarnation
        if isinstance(caller, PeerCaller):
            call = AskHistory(call.request, local)
        hooks = self.hooks if call.member in (None, local) else None
        ticket = self._gather.start(caller, call, HistoryReplies([]), now_ms, more=hooks is not None)
        if ticket and hooks is not None:
            hooks.serve(ticket, call.request)

    def handle_local_reply(self, ticket: int, data: bytes, now_ms: int) -> None:
        reply = HistoryReply(self._member_list.local.info, data)
        self._gather.handle_own_answer(ticket, HistoryReplies([reply]), now_ms)

    @property
    def has_successor(self) -> bool:
        """Whether a member that stays could take this node's history."""
        return any(not member.is_leaving for member in self._member_list.others)

    def delays_leaving(self) -> bool:
        """Return whether this stopping node must first hand its history over."""
        return self.hooks is not None and self.has_successor and not self.hooks.may_leave()
