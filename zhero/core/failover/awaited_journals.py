"""The wait for older jobs after a node has founded a cluster, so that strict FIFO order holds across a restart.

If all workers of a server stop, the delayed shard stays in the journal of one of them. The first new worker may get
another journal. It then creates an empty delayed shard, and could start a new job before the older jobs are back. The
founder therefore holds back the jobs with `in_order` limits until:

1. The runtime reports that every journal on this host belongs to a member (see `runtime/adoption.py`).
2. The heartbeats show that no other member has a delayed shard from its journal.
"""

from __future__ import annotations

from ..membership.member_list import Member, MemberList

WAIT_MAX_MS = 15_000
"""The longest time for which the founder waits. A journal may be impossible to recover."""
POLL_MS = 50
"""How often the founder examines the heartbeats, which are otherwise applied without further processing."""


class AwaitedJournals:
    """Decides whether jobs from the journals on this host may still be missing from the delayed shard.

    Attributes:
        is_waiting: Whether the jobs with `in_order` limits must wait.
        are_open: Whether every journal on this host belongs to a member.
    """

    def __init__(self, members: MemberList) -> None:
        self._members = members
        self.is_waiting = False
        self.are_open = False
        self._until_ms: int | None = None  # None until this node has founded a cluster
        self._check_at_ms: int | None = None

    def handle_all_open(self) -> None:
        self.are_open = True

    def process_pending(self, now_ms: int) -> None:
        join_number = self._members.local.join_number
        if not (self.is_waiting and join_number):
            return
        if self._until_ms is None:
            # A cluster that was already running has its delayed shard.
            self._until_ms = now_ms + WAIT_MAX_MS if join_number == 1 else now_ms
        is_complete = self.are_open and not any(map(_may_have_delayed_queue, self._members.others))
        self.is_waiting = now_ms < self._until_ms and not is_complete
        self._check_at_ms = now_ms + POLL_MS if self.are_open else self._until_ms

    def deadline_ms(self) -> int | None:
        return self._check_at_ms if self.is_waiting else None


def _may_have_delayed_queue(member: Member) -> bool:
    has_jobs = any(summary.shard_id.name == "delayed" and summary.jobs for summary in member.shards)
    return has_jobs or member.is_taking_over or not member.heartbeat_count
