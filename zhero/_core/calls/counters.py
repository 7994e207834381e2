"""The job counters of the cluster, which continue when a member stops or dies.

Each member has a *share* of the counters. A stopping member hands its share over to another one. For the case that it
dies instead, other members keep a copy. A query adds the newest copy of each process that has not answered, so a
process that was only frozen is never counted twice.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from zhero._model.rules.releases import Feature, lacking
from zhero._model.schema.ids import NodeId, rendezvous_rank
from zhero._model.schema.limits import MEMBERS_MAX_COUNT, NUMBER_MAX
from zhero._model.schema.members import MemberInfo, MemberState
from zhero._model.schema.requests import CounterShare, GetStats, Stats
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK

from ..dispatch.waiters import COUNTERS
from ..membership.member_list import MemberList

INHERITED_MAX_COUNT = 10_000
"""The number of tasks whose counters a node takes over from stopping members, or keeps in one copy."""
DEAD_SHARES_MAX_COUNT = 100
"""The number of dead processes whose counters a node keeps. Those that have started first are dropped."""

Counters = Mapping[str, Mapping[str, int]]
"""The job counters of each task, by task name and counter name."""


class ClusterCounters:
    """This node's share of the job counters (its own, plus those taken over, minus those handed over), and its copies.

    Attributes:
        own: The counters of this process.
    """

    def __init__(self, own: Counters, member_list: MemberList) -> None:
        self.own = own
        self._member_list = member_list
        self._moved: dict[str, dict[str, int]] = {}
        self._copies: dict[tuple[int, NodeId], CounterShare] = {}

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
        _add(self._moved, counters)

    # --- copies -------------------------------------------------------------------------------------------------------

    @property
    def keeper(self) -> MemberInfo | None:
        """The member that should keep a copy of `shares`, preferably on another host. None if there is none."""
        local = self._member_list.local.info
        others = [member.info for member in self._member_list.others if not member.is_leaving]
        return min(
            [info for info in others if not (info.is_recovery_node or lacking(Feature.COUNTER_COPIES, [info]))],
            key=lambda info: (info.host == local.host, rendezvous_rank(local.incarnation.node, info.incarnation.node)),
            default=None,
        )

    def shares(self, now_ms: int) -> list[CounterShare]:
        """Return this node's share, followed by its copies of the shares of dead processes."""
        tasks = {task: counts for task, counts in self.current().items() if task != MESSAGE_TASK}
        return [CounterShare(self._member_list.local.incarnation, now_ms, tasks), *self._prune()]

    def keep(self, shares: Iterable[CounterShare]) -> None:
        """Store copies of the shares of other processes. The newer copy of a process wins."""
        for share in shares:
            key, is_own = _key(share), share.process.is_same_process(self._member_list.local.incarnation)
            if not is_own and (key not in self._copies or share.at_ms >= self._copies[key].at_ms):
                self._copies[key] = replace(share, tasks=_add({}, share.tasks))
        self._prune()

    def _prune(self) -> list[CounterShare]:
        """Drop the copies that are no longer needed, and return those of dead processes."""
        members = self._member_list
        gone = sorted(key for key, share in self._copies.items() if not members.has_process(share.process))
        departed = members.departed.items() if gone else ()
        left = {(it.boot, it.node) for it, departure in departed if departure.state is MemberState.LEFT}
        dead = [key for key in gone if key not in left][-DEAD_SHARES_MAX_COUNT:]  # A process that left has handed over.
        for key in {*gone} - {*dead}:
            del self._copies[key]
        return [self._copies[key] for key in dead]

    def complete(self, call: GetStats, merged: Stats, answers: list[Stats]) -> None:
        """Add the shares of the processes that have not answered to the sum of the `answers`."""
        # The answers become copies too, so this node never reports less than it did before a death.
        self.keep(share for answer in answers for share in answer.shares[:MEMBERS_MAX_COUNT])
        answered = {_key(share) for answer in answers for share in answer.shares[:1]}
        # A stopping member may have handed its share over since the copy was made.
        answered |= {(it.incarnation.boot, it.incarnation.node) for it in self._member_list.others if it.is_leaving}
        totals, tasks = {"": merged.totals}, merged.tasks
        for share in [share for key, share in self._copies.items() if key not in answered]:
            for task, counts in share.tasks.items():
                _add(totals, {"": counts})
                if call.task in (None, task):
                    _add(tasks, {task: counts})


def _key(share: CounterShare) -> tuple[int, NodeId]:
    return share.process.boot, share.process.node


def _add(table: dict[str, dict[str, int]], counters: Counters) -> dict[str, dict[str, int]]:
    """Add counters that another process has sent to `table`, within the limits. Return `table`."""
    for task, counts in counters.items():
        if task in table or len(table) < INHERITED_MAX_COUNT:
            sums = table.setdefault(task, {})
            for name in COUNTERS:
                sums[name] = min(sums.get(name, 0) + max(0, counts.get(name, 0)), NUMBER_MAX)
    return table
