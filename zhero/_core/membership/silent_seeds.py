"""The addresses in `join` at which another cluster may be running.

A host that is down looks like one that has started across a partition and accepts jobs there. Every deploy stops
hosts, so a silent seed alone does not keep a lookup from denying a job. But an outbox then drops no message.

A cluster that was *founded* although a seed was silent is likely to be the second one, so its lookups deny no job until
no seed is silent, or for `LOSS_TTL_MS`. New members inherit that doubt, so it outlasts a deploy. It needs no journal,
because after a restart of all nodes, one of them founds the cluster again.
"""

from collections.abc import Iterable

from .losses import is_recent
from .member_list import MemberList


class SilentSeeds:
    """Tracks the seeds on hosts that have no member. No partition divides a host.

    Attributes:
        founded_at_ms: When the cluster was founded although a seed was silent, in ms since the epoch. It is 0 once no
            seed has been silent.
    """

    def __init__(self, members: MemberList) -> None:
        self._members = members
        self._hosts: dict[str, str] = {}  # by seed
        self.founded_at_ms = 0

    @property
    def current(self) -> list[str]:
        hosts = {member.info.host for member in self._members}
        return [seed for seed, host in self._hosts.items() if host not in hosts]

    def may_hide_cluster(self, wall_ms: int) -> bool:
        return self.founded_at_ms > 0 and is_recent(self.founded_at_ms, wall_ms)

    def record_founding(self, at_ms: int, wall_ms: int) -> None:
        """Record that a node has founded the cluster without an answer from every seed."""
        if at_ms > self.founded_at_ms and is_recent(at_ms, wall_ms):
            self.founded_at_ms = at_ms
            self.review()

    def set_seeds(self, seeds: Iterable[str]) -> None:
        self._hosts = {seed: self._hosts.get(seed, seed.rpartition(":")[0]) for seed in seeds}
        self.review()

    def record_answer(self, seed: str, host: str) -> None:
        """Record which host has answered at `seed`. Its members may advertise another address."""
        if seed in self._hosts:
            self._hosts[seed] = host
            self.review()

    def review(self) -> None:
        """End the doubt about the founding if no seed is silent."""
        if self.founded_at_ms and not self.current:
            self.founded_at_ms = 0
