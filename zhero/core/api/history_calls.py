"""The engine's side of the job history: its requests, the state that it reads, and the job counters."""

from collections.abc import Mapping

from ..dispatch.waiters import COUNTERS
from ..limits import NUMBER_MAX
from ..membership.member_list import MemberList
from ..schema.effects import Caller, PeerCaller
from ..schema.history import AskHistory, HistoryHooks, HistoryReplies, HistoryReply
from .gather import Gather

INHERITED_MAX_COUNT = 10_000
"""The number of tasks whose counters a node takes over from stopping members."""

Counters = Mapping[str, Mapping[str, int]]
"""The job counters of each task, by task name and counter name."""


class ClusterCounters:
    """This node's share of the cluster's job counters: its own, plus those taken over, minus those handed over.

    Attributes:
        own: The counters of this process.
    """

    def __init__(self, own: Counters) -> None:
        self.own = own
        self._moved: dict[str, dict[str, int]] = {}

    def current(self) -> dict[str, dict[str, int]]:
        """Return this node's share."""
        shares = {task: dict(counts) for task, counts in self.own.items()}
        for task, moved in self._moved.items():
            counts = shares.setdefault(task, dict.fromkeys(COUNTERS, 0))
            for name, count in moved.items():
                counts[name] += count
        return shares

    def take(self) -> dict[str, dict[str, int]]:
        """Return this node's share, and set it to zero."""
        shares = {task: counts for task, counts in self.current().items() if any(counts.values())}
        self._moved = {task: {name: -count for name, count in counts.items()} for task, counts in self.own.items()}
        return shares

    def add(self, counters: Counters) -> None:
        """Take over the counters of a stopping member."""
        for task, counts in counters.items():
            if task in self._moved or len(self._moved) < INHERITED_MAX_COUNT:
                moved = self._moved.setdefault(task, dict.fromkeys(COUNTERS, 0))
                for name in COUNTERS:
                    moved[name] = min(moved[name] + max(0, counts.get(name, 0)), NUMBER_MAX)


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
