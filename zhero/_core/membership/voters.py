"""The *voters*: the nodes over which majority mode computes its majority (see `majority.py`).

A new member becomes a voter, and replaces a dead voter if there is one. A member stops counting when it leaves, or when
it has been dead for `DEAD_VOTER_RETENTION_MS`. The required majority therefore shrinks when nodes stop one at a time,
but not in a sudden partition. A recovery node is never a voter, and has no vote: it runs in the process of another
member, and could give a minority its quorum.

**While a voter is missing, a host has no more votes than it has voters.** During a reload, the old and the new workers
of a host overlap, and together they could outnumber the other side of a partition. A further member of a host therefore
becomes a voter only if it succeeds one, or if a quorum has answered since it joined. A new node copies the voters from
a member, so the rule still holds when every worker has been replaced.

Each node keeps its own list, without a consensus protocol. After two membership changes within a few seconds, the lists
can differ, and both sides of a partition can count as a majority. The `quorum` setting prevents this by fixing the
required number of votes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from zhero._model.rules.validation import is_valid_voter
from zhero._model.schema.gossip import VoterInfo
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import MEMBERS_MAX_COUNT
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState
from zhero._system.lazy_dataclass import dataclass

from .member_list import DepartedMember, Member, MemberList

DEAD_VOTER_RETENTION_MS = 10_000
"""How long a dead member is still included in the cluster size when the required majority is computed.

This timer runs only while this node can reach a majority.
"""
RELOAD_OVERLAP_MAX_MS = 60_000
"""How long after a join the members beyond the size that suits `quorum` are taken for the overlap of a reload."""
UNKNOWN_JOIN_NUMBER = 1 << 62
"""The `join_number` of a former member that was read from the journal, which does not store join numbers.

Join numbers give the order in which members joined. This placeholder sorts after all real join numbers.
"""


@dataclass(slots=True)
class _Voter:
    """A node that is included in the cluster size when the required majority is computed.

    Attributes:
        join_number: The node's position in the order of joining. In an even split, the half with the lowest join number
            wins.
        host: The host to whose votes the node adds, or "" until a quorum has confirmed a node on a new host.
        counts_at_ms: The time from which a new member counts towards the cluster size. It is reset to 0 when the member
            answers a ping.
        gone_since_ms: When the node stopped being a member, or None if it is still a member.
        is_restored: Whether the node was read from the journal.
        is_vacant: Whether the node no longer counts, and only keeps a vote for a successor on its host.
    """

    join_number: int
    host: str = ""
    # A new member that counted before it could answer pings might turn this node's majority into a minority.
    counts_at_ms: int = 0
    gone_since_ms: int | None = None
    is_restored: bool = False
    is_vacant: bool = False


class Voters:
    """This node's list of voters.

    Attributes:
        is_established: Whether the list comes from a node that has held the quorum lease. Until then, every member
            becomes a voter.
    """

    def __init__(self, member_list: MemberList, quorum: int, lease_ms: int) -> None:
        self.is_established = False
        self._member_list = member_list
        self._quorum = quorum
        self._lease_ms = lease_ms
        # With more votes than this, two sides of a partition could both reach `quorum`.
        self._votes_max_count = max(0, 2 * quorum - 1)
        self._voters: dict[NodeId, _Voter] = {}
        self._now_ms = 0

    # --- counting -----------------------------------------------------------------------------------------------------

    def is_quorum(self, incarnations: Collection[Incarnation]) -> bool:
        """Return whether the given members and this node together form a majority."""
        nodes = self.votes(incarnations)
        if self._quorum:
            return len(nodes) >= self._quorum
        voters = self.active()
        if voters and 2 * len(nodes) == len(voters):
            # In an even split, the half with the oldest member wins.
            return min(voters, key=lambda node: (self._voters[node].join_number, node)) in nodes
        return 2 * len(nodes) > len(voters)

    def candidates(self, incarnations: Collection[Incarnation]) -> dict[NodeId, MemberInfo]:
        """Return this node and the members among `incarnations`, without the recovery nodes."""
        members = [self._member_list.local, *map(self._member_list.get, incarnations)]
        return {item.incarnation.node: item.info for item in members if item and not item.info.is_recovery_node}

    def votes(self, incarnations: Collection[Incarnation]) -> set[NodeId]:
        """Return the nodes that have a vote, among this node and the members in `incarnations`."""
        infos = self.candidates(incarnations)
        nodes = set(infos)
        # `enqueue_soon` calls this method and `active` from other threads, so they iterate over copies.
        voters = self._voters.copy()
        newcomers = nodes - voters.keys()
        absent = {node: voter for node, voter in voters.items() if node not in nodes} if newcomers else {}
        if all(self._has_stopped(node, voter) for node, voter in absent.items()):
            return nodes  # No other side of a partition is known.
        known_hosts = {voter.host for voter in voters.values()}
        free_counts = Counter(voter.host for voter in absent.values())
        for node in sorted(newcomers):
            host = infos[node].host
            free_counts[host] -= 1
            # A node on a new host may replace a machine that has failed, and must then bring the quorum back.
            if host in known_hosts and free_counts[host] < 0:
                nodes.remove(node)
        return nodes

    def active(self) -> list[NodeId]:
        """Return the nodes that currently count towards the cluster size from which the majority is computed."""
        voters = self._voters.copy().items()
        return [node for node, voter in voters if voter.counts_at_ms <= self._now_ms and not voter.is_vacant]

    def _has_stopped(self, node: NodeId, voter: _Voter) -> bool:
        """Return whether a voter cannot be on the other side of a partition."""
        if voter.is_vacant or voter.gone_since_ms is None:
            return voter.is_vacant
        last = self._last_departure(node)
        return last is not None and last.is_confirmed

    def _last_departure(self, node: NodeId) -> DepartedMember | None:
        departed = self._member_list.departed.copy()
        last = max((incarnation for incarnation in departed if incarnation.node == node), default=None)
        return None if last is None else departed[last]

    # --- passing the list on ------------------------------------------------------------------------------------------

    def export(self) -> list[VoterInfo]:
        """Return the voters for a new node, or an empty list unless they are established."""
        voters = self._voters.items() if self.is_established else ()
        return [VoterInfo(node, item.join_number, item.host, self._has_stopped(node, item)) for node, item in voters]

    def adopt(self, infos: list[VoterInfo]) -> None:
        """Replace the voters with those of a member, which are more recent than those in this node's journal."""
        if infos and len(infos) <= 2 * MEMBERS_MAX_COUNT and all(map(is_valid_voter, infos)):
            self._voters = {info.node: _Voter(info.join_number, info.host, is_vacant=info.is_vacant) for info in infos}
            self.is_established = True

    def restore(self, nodes: Iterable[NodeId]) -> None:
        """Add the former members that are recorded in the journal, so that a restart keeps the cluster size."""
        for node in nodes:
            self._voters.setdefault(node, _Voter(UNKNOWN_JOIN_NUMBER, is_restored=True))

    # --- following the members ----------------------------------------------------------------------------------------

    def record_reply(self, node: NodeId) -> None:
        """Let a new voter count from now on, because it has answered a ping."""
        if node in self._voters:
            self._voters[node].counts_at_ms = 0

    def update(self, granted_at_ms: dict[Incarnation, int], lease_since_ms: int | None, now_ms: int) -> None:
        """Add new members to the voters, and remove those that have left or have been dead for long enough.

        Args:
            granted_at_ms: For each member, when this node sent the latest ping that the member has answered.
            lease_since_ms: Since when this node has held the quorum lease, or None if it has no lease.
        """
        self._now_ms = now_ms
        members = self._eligible_members()
        has_lease = lease_since_ms is not None
        gone = [node for node in self._voters if node not in members]
        for node in gone:
            self._update_gone(node, lease_since_ms)
        for node, member in members.items():
            if (voter := self._voters.get(node)) is not None:
                self._update_present(voter, member, has_lease=has_lease)
        unplaced = [
            member for node, member in members.items() if node not in self._voters or not self._voters[node].host
        ]
        if unplaced or gone:
            self._apply_changes(unplaced, gone, granted_at_ms, has_lease=has_lease)

    def _eligible_members(self) -> dict[NodeId, Member]:
        return {
            member.incarnation.node: member
            for member in self._member_list
            if member.join_number and not member.info.is_recovery_node
        }

    def _apply_changes(
        self, unplaced: list[Member], gone: list[NodeId], granted_at_ms: dict[Incarnation, int], *, has_lease: bool
    ) -> None:
        """Give votes to the members that have no host yet. Once a quorum confirms the change, drop the vacant votes."""
        is_confirmed = has_lease and self.is_quorum(self._answering_since_change(gone, granted_at_ms))
        for member in unplaced:
            self._place(member, has_lease=has_lease, is_confirmed=is_confirmed)
            if member is self._member_list.local or member.incarnation in granted_at_ms:
                self.record_reply(member.incarnation.node)  # Its vote counts, so it must add to the cluster size too.
        if is_confirmed:
            for node in [node for node, voter in self._voters.items() if voter.is_vacant]:
                if len(self._voters) > self._votes_max_count:
                    del self._voters[node]

    def _answering_since_change(self, gone: list[NodeId], granted_at_ms: dict[Incarnation, int]) -> list[Incarnation]:
        """Return the members that have answered a ping which was sent after the latest join or departure."""
        # A lease outlasts the start of a partition, so only the replies that have followed a change confirm it.
        changes_ms = [self._voters[node].gone_since_ms or 0 for node in gone if node in self._voters]
        changed_at_ms = max([self._member_list.last_added_at_ms or 0, *changes_ms])
        return [incarnation for incarnation, at_ms in granted_at_ms.items() if at_ms >= changed_at_ms]

    def _update_present(self, voter: _Voter, member: Member, *, has_lease: bool) -> None:
        if has_lease or voter.is_vacant or not self.is_established:
            voter.join_number = member.join_number
        if voter.host or not self.is_established:
            voter.host = member.info.host
        voter.gone_since_ms, voter.is_vacant = None, False

    def _update_gone(self, node: NodeId, lease_since_ms: int | None) -> None:
        voter = self._voters[node]
        if voter.gone_since_ms is None:
            voter.gone_since_ms = self._now_ms
        if voter.is_vacant:
            return
        last = self._last_departure(node)
        has_left = last is not None and last.state is MemberState.LEFT
        if not self.is_established:
            # Without a lease nothing expires, so a series of short-lived members would prevent the first one for ever.
            if has_left or (not voter.is_restored and last is not None and last.is_confirmed):
                del self._voters[node]
            return
        since_ms = self._now_ms if lease_since_ms is None else max(voter.gone_since_ms, lease_since_ms)
        voter.is_vacant = has_left or self._now_ms - since_ms >= DEAD_VOTER_RETENTION_MS

    def _place(self, member: Member, *, has_lease: bool, is_confirmed: bool) -> None:
        """Make a member a voter of its host, if that cannot give the smaller side of a partition a further vote."""
        node, host = member.incarnation.node, member.info.host
        if not self.is_established:
            self._voters[node] = _Voter(member.join_number, host)
            return
        if (voter := self._voters.get(node)) is not None:
            # A new host is limited only now, because its first node may need the votes of the following ones.
            if is_confirmed and voter.counts_at_ms <= self._now_ms:
                voter.host = host
            return
        gone = [other for other, voter in self._voters.items() if voter.gone_since_ms is not None]
        new = _Voter(member.join_number, host, self._now_ms + self._lease_ms)
        replaced = next((other for other in gone if self._voters[other].host == host), None)
        if replaced is not None:
            if not self._voters[replaced].is_vacant:
                new.counts_at_ms = 0  # The cluster size must not shrink meanwhile.
        elif all(voter.host != host for voter in self._voters.values()):
            if not has_lease:
                return
            new.host = ""
        elif not (is_confirmed and (gone or self._has_spare_vote())):
            return
        if gone:
            del self._voters[replaced or gone[0]]
        self._voters[node] = new

    def _has_spare_vote(self) -> bool:
        """Return whether the list may grow. A partition can begin while the workers of a reload overlap."""
        if not self._quorum or len(self._voters) < self._votes_max_count:
            return True
        return self._now_ms >= (self._member_list.last_added_at_ms or 0) + RELOAD_OVERLAP_MAX_MS
