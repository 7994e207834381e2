"""The addresses in `join` at which another cluster may be running.

A node that founds a cluster although a seed is silent cannot tell a host that is down from one across a partition,
which may have jobs. The doubt lasts until every seed has answered or is no longer a seed, or for `LOSS_TTL_MS`. New
members inherit it, so it outlasts a deploy. It needs no journal, because after a restart of all nodes, one of them
founds the cluster again.
"""

from collections.abc import Collection

from .losses import is_recent
from .member_list import MemberList


class SilentSeeds:
    """Tracks the seeds that have never answered this node.

    Attributes:
        founded_at_ms: When the cluster was founded without an answer from every seed, in ms since the epoch. It is 0
            if no seed is silent.
    """

    def __init__(self, members: MemberList) -> None:
        self._members = members
        self._silent: set[str] = set()
        self._answered: set[str] = set()
        self.founded_at_ms = 0

    def may_hide_cluster(self, wall_ms: int) -> bool:
        return self.founded_at_ms > 0 and is_recent(self.founded_at_ms, wall_ms)

    def record_founding(self, at_ms: int, wall_ms: int) -> None:
        """Record that a node has founded the cluster without an answer from every seed."""
        if self._silent and is_recent(at_ms, wall_ms):
            self.founded_at_ms = max(self.founded_at_ms, at_ms)

    def set_seeds(self, seeds: Collection[str]) -> None:
        self._answered.intersection_update(seeds)
        self._silent = set(seeds) - self._answered
        self.check_members()

    def check_members(self) -> None:
        """Count a member as the answer of every seed on its host, because no partition divides a host."""
        hosts = {member.info.host for member in self._members}
        self.record_answers([seed for seed in self._silent if seed.rpartition(":")[0] in hosts])

    def record_answers(self, seeds: Collection[str]) -> None:
        """Record that these addresses lead to members."""
        self._answered |= self._silent.intersection(seeds)
        self._silent.difference_update(seeds)
        if not self._silent:
            self.founded_at_ms = 0
