"""The wait for journals that no member has opened, although they may have newer state than the cluster.

The gate can ask only members. A node knows of other state in two cases:

- All workers of a server have stopped, and the first new worker has got another journal than the owner's. The new
  cluster lacks the custom ids, unique jobs and pauses. It starts no job until the runtime reports that every journal on
  this host belongs to a member (see `_runtime/driver/adoption.py`), which takes a second or two.
- The owner has died, and its shard is only on durable disks of dead nodes (see `loss_detection.py`). That can last for
  hours, so only the jobs with `in_order` limits wait: until such a node returns, an operator gives the shard up, or the
  record of the loss expires.

When the wait ends, the gate finds the copies that the returned members have.
"""

from zhero._model.schema.waits import Blocker

from ..membership.member_list import MemberList
from ..replication.log import LocalShards
from ..replication.readiness import Readiness
from ..replication.roles import Role
from .hold_rules import awaited_nodes, release_answered
from .loss_detection import LossDetection

WAIT_MAX_MS = 15_000
"""How long a new cluster waits for the journals of its host. A journal may be impossible to recover."""


class AwaitedJournals:
    """Decides whether the state in a journal may still be missing from the cluster.

    Attributes:
        is_waiting: Whether the jobs with `in_order` limits must wait.
        are_shared: Whether the nodes of this host can rely on recovering each other's journals at once.
    """

    def __init__(self, members: MemberList, shards: LocalShards, losses: LossDetection, readiness: Readiness) -> None:
        self._readiness = readiness
        self._members = members
        self._shards = shards
        self._losses = losses
        self.is_waiting = self.are_shared = self._awaits_local = False
        self._until_ms: int | None = None  # None until this node has joined a cluster

    def await_local(self, *, are_shared: bool) -> None:
        self.is_waiting = self._awaits_local = True
        self.are_shared = are_shared
        self._readiness.set(Blocker.HOST_JOURNALS, True)

    def handle_all_open(self, has_all_peers: bool, now_ms: int) -> None:
        """See `DiskPort.handle_local_journals_open`."""
        self._awaits_local = False
        if not has_all_peers or self._shards.own.shard.limits.join_timeout_ms is not None:
            return
        # Without `join`, a node that is still absent has no journal any more, so it will never return.
        self._losses.give_up_delayed_shard(now_ms)
        for log in self._shards:
            if log.role is Role.SERVING and (nodes := awaited_nodes(log.shard)):
                log.close_gate()
                release_answered(log, nodes)

    def process_pending(self, now_ms: int) -> bool:
        """Update the attributes. Return whether the wait for the journals of this host has just ended."""
        if self._awaits_local and self._members.local.join_number:
            if self._until_ms is None:
                self._until_ms = self._founded_at_ms(now_ms) + WAIT_MAX_MS
            self._awaits_local = now_ms < self._until_ms
        was_waiting, self.is_waiting = self.is_waiting, self._awaits_local or self._losses.awaits_delayed_shard(now_ms)
        log = self._shards.delayed
        if was_waiting and not self.is_waiting and log is not None and log.shard.queue.expects_older_jobs:
            log.close_gate()
        if Blocker.HOST_JOURNALS not in self._readiness or self._awaits_local or (log is not None and log.is_gated):
            return False
        self._readiness.set(Blocker.HOST_JOURNALS, False)
        return True

    def _founded_at_ms(self, now_ms: int) -> int:
        """Return when the cluster was founded, or 0 if its founder has left."""
        if self._members.local.join_number == 1:
            return now_ms
        return max([min(now_ms, peer.incarnation.boot) for peer in self._members.peers if peer.join_number == 1] or [0])

    def deadline_ms(self) -> int | None:
        return self._until_ms if self._awaits_local else None
