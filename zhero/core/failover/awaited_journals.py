"""The hold of jobs with `in_order` limits while the delayed shard is known to lack older jobs that a journal has.

An empty delayed shard could start a new job before the older ones are back. That can happen in two cases:

- All workers of a server have stopped, and the first new worker has got another journal than the owner's. It waits
  until the runtime reports that every journal on this host belongs to a member (see `runtime/adoption.py`).
- The owner has died, and its shard is only on durable disks of dead nodes (see `loss_detection.py`). The next owner
  waits until such a node returns, an operator gives the shard up, or the record of the loss expires.

When the wait ends, the gate finds the copies that the returned members have.
"""

from __future__ import annotations

from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.roles import Role
from .hold import awaited_nodes, release_answered
from .loss_detection import LossDetection

WAIT_MAX_MS = 15_000
"""The longest time for which the founder of a cluster waits. A journal may be impossible to recover."""


class AwaitedJournals:
    """Decides whether jobs from a journal may still be missing from the delayed shard.

    Attributes:
        is_waiting: Whether the jobs with `in_order` limits must wait.
        are_shared: Whether the nodes of this host recover each other's journals.
    """

    def __init__(self, members: MemberList, shards: LocalShards, losses: LossDetection) -> None:
        self._members = members
        self._shards = shards
        self._losses = losses
        self.is_waiting = self.are_shared = self._awaits_local = False
        self._until_ms: int | None = None  # None until this node has founded a cluster

    def await_local(self) -> None:
        self.is_waiting = self.are_shared = self._awaits_local = True

    def handle_all_open(self, now_ms: int) -> None:
        """Record that every journal on this host has been recovered or belongs to a member."""
        self._awaits_local = False
        if self._shards.own.shard.limits.join_timeout_ms is not None:
            return
        # Without `join`, a node that is still absent has no journal any more, so it will never return.
        self._losses.give_up_delayed_shard(now_ms)
        for log in self._shards:
            if log.role is Role.SERVING and (nodes := awaited_nodes(log.shard)):
                log.close_gate()
                release_answered(log, nodes)

    def process_pending(self, now_ms: int) -> None:
        if self._awaits_local and (join_number := self._members.local.join_number):
            if self._until_ms is None:
                # A cluster that was already running has its delayed shard.
                self._until_ms = now_ms + WAIT_MAX_MS if join_number == 1 else now_ms
            self._awaits_local = now_ms < self._until_ms
        was_waiting, self.is_waiting = self.is_waiting, self._awaits_local or self._losses.awaits_delayed_shard(now_ms)
        log = self._shards.delayed
        if was_waiting and not self.is_waiting and log is not None and log.shard.queue.expects_older_jobs:
            log.close_gate()

    def deadline_ms(self) -> int | None:
        return self._until_ms if self._awaits_local else None
