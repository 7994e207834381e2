"""The wait for older jobs after a node has founded a cluster, so that strict FIFO order holds across a restart.

If all workers of a server stop, the delayed shard stays in the journal of one of them. The first new worker may get
another journal. It then creates an empty delayed shard, and could start a new job before the older jobs are back. The
founder therefore holds back the jobs with `in_order` limits until the runtime reports that every journal on this host
belongs to a member (see `runtime/adoption.py`). The gate then finds the copies that those members have.
"""

from __future__ import annotations

from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.roles import Role
from .hold import awaited_nodes, release_answered

WAIT_MAX_MS = 15_000
"""The longest time for which the founder waits. A journal may be impossible to recover."""


class AwaitedJournals:
    """Decides whether jobs from the journals on this host may still be missing from the delayed shard.

    Attributes:
        is_waiting: Whether the jobs with `in_order` limits must wait.
        are_shared: Whether the nodes of this host recover each other's journals.
    """

    def __init__(self, members: MemberList, shards: LocalShards) -> None:
        self._members = members
        self._shards = shards
        self.is_waiting = self.are_shared = False
        self._until_ms: int | None = None  # None until this node has founded a cluster

    def handle_all_open(self) -> None:
        if self.is_waiting and self._shards.delayed is not None:
            self._shards.delayed.close_gate()
        self.is_waiting = False
        for log in self._shards:
            # Without `join`, a former peer that is still absent has no journal any more, so it will never answer.
            is_local = log.role is Role.SERVING and log.shard.limits.join_timeout_ms is None
            if is_local and (nodes := awaited_nodes(log.shard)):
                log.close_gate()
                release_answered(log, nodes)

    def process_pending(self, now_ms: int) -> None:
        join_number = self._members.local.join_number
        if not (self.is_waiting and join_number):
            return
        if self._until_ms is None:
            # A cluster that was already running has its delayed shard.
            self._until_ms = now_ms + WAIT_MAX_MS if join_number == 1 else now_ms
        self.is_waiting = now_ms < self._until_ms

    def deadline_ms(self) -> int | None:
        return self._until_ms if self.is_waiting else None
