"""Decides whether a primary has an exemption for acting on old state (guarantee P9).

A crash is no exemption, and neither is a node's return with an old journal. A primary may act on old state only if it
cannot reach the newer state, or if the newer state no longer exists.
"""

from collections.abc import Collection
from itertools import permutations

from ..processes.node import SimNode
from .fault_history import FaultHistory

_INTRODUCTION_US = 3_000_000
"""The maximum time from a node's join until it and all other members know each other."""


class Staleness:
    """The exemptions for old state.

    Args:
        failover_us: How long after the end of a fault the nodes may need to merge their states.
    """

    def __init__(self, fault_history: FaultHistory, failover_us: int) -> None:
        self._fault_history = fault_history
        self._failover_us = failover_us

    def find_separation(self, from_us: int) -> str:
        """Name a reason why two processes had not exchanged their states at some time since `from_us`, or return ""."""
        fault_history, since_us = self._fault_history, from_us - self._failover_us
        processes = [node for node in fault_history.processes if not node.has_exited or node.exited_at_us >= since_us]
        if fault_history.was_cut(since_us):
            return "a network route was cut"
        if any(fault_history.was_stalled(node, since_us) for node in processes):
            return "a node was stalled"
        if any(self._was_unaware(node, peer, since_us) for node, peer in permutations(processes, 2)):
            return "two nodes had not found each other"
        return ""

    def find_separation_of(self, primaries: Collection[SimNode], from_us: int) -> str:
        """Name a reason why two of these primaries may have worked apart at some time since `from_us`, or return ""."""
        fault_history, since_us = self._fault_history, from_us - self._failover_us
        processes = [node for node in primaries if not node.has_exited or node.exited_at_us >= since_us]
        if len(processes) < 2:
            return ""
        if any(fault_history.was_cut_off(node, since_us) for node in processes):
            return "one of its primaries was cut off"
        if any(fault_history.was_stalled(node, since_us) for node in processes):
            return "one of its primaries was stalled"
        if any(self._was_unaware(node, peer, since_us) for node, peer in permutations(processes, 2)):
            return "two of its primaries had not found each other"
        return ""

    def find_loss(self, accepted_us: int, backups: int, now_us: int) -> str:
        """Name a reason why no running process may have a change that was accepted at `accepted_us`, or return ""."""
        fault_history, disk_history = self._fault_history, self._fault_history.disk_history
        exits = [death.node for death in fault_history.overlapping_exits(backups, accepted_us)]
        are_journals_intact = disk_history.all_have_journals and not disk_history.lost_since(accepted_us)
        if not are_journals_intact and not disk_history.clean_blackout_victims.issuperset(exits):
            return "every copy of the change may have been destroyed"
        exits += [node for node in disk_history.clean_blackout_victims if node.exited_at_us >= accepted_us]
        if not all(self._has_recovered(node, now_us) for node in exits):
            return "the change may be only in the journal of a node that is down"
        return ""

    def _was_unaware(self, node: SimNode, peer: SimNode, since_us: int) -> bool:
        """Return whether `node` has worked without `peer` in its member list since `since_us`, although both ran."""
        if node.joined_at_us < 0 or peer.joined_at_us < 0:
            return False
        until_us = self._fault_history.apart_until_us(node, peer)
        # A node that has started its own cluster is apart from the start. Others get time to be introduced.
        later = max(node, peer, key=lambda process: process.joined_at_us)
        return until_us >= max(since_us, later.joined_at_us + (0 if later.is_founder else _INTRODUCTION_US))

    def _has_recovered(self, exited: SimNode, now_us: int) -> bool:
        """Return whether a later process has read the journal of `exited`, and has had time to pass on its contents."""
        return any(
            node.disk is exited.disk
            and exited.exited_at_us <= node.started_at_us
            and node.joined_at_us >= 0
            and (node.exited_at_us if node.has_exited else now_us) >= node.joined_at_us + self._failover_us
            for node in self._fault_history.processes
        )
