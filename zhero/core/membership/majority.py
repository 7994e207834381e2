"""Majority mode: only the larger side of a network partition may start work.

With `partition="available"`, both sides of a partition keep working, and a job may run on both sides. With
`partition="majority"`, a node needs a *quorum lease* to accept, schedule or start jobs, and to take over shards. Jobs
that are already running continue without the lease.

A node pings all members in every heartbeat interval. A member replies only if the node is in its member list. A reply
is valid for `lease_ms` after the ping was sent, as measured by the node's own clock. The node holds the lease while it
has valid replies from a majority.

Before the jobs of a dead member start elsewhere, a majority must confirm that it has removed the member (see
`takeover.py`). That majority no longer answers the member's pings, so the member cannot renew its lease. The new
primary then waits for `takeover_delay_ms`, until the old lease has expired.

The majority is computed over the *voters*: the nodes that were members when this node last held the lease. A new member
becomes a voter, and replaces a dead voter if there is one. A member stops being a voter when it leaves, or when it has
been dead for `DEAD_VOTER_RETENTION_MS`. The required majority therefore shrinks when nodes stop one at a time, but not
in a sudden partition. A recovery node is never a voter, and its replies do not count: it runs in the process of another
member, and could give a minority its quorum. It needs a lease like any other node.

Each node keeps its own list of voters, without a consensus protocol. After two membership changes within a few seconds,
the lists can differ, and both sides of a partition can count as a majority. The `quorum` setting prevents this by
fixing the required number of nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ..lazy_dataclass import dataclass
from ..limits import Limits, Profile
from ..schema.effects import Outbox
from ..schema.events import MajorityLost, MajorityRegained
from ..schema.gossip import Ping
from ..schema.ids import NodeId
from ..schema.members import Incarnation, MemberState
from .member_list import DepartedMember, MemberList

DEAD_VOTER_RETENTION_MS = 10_000
"""How long a dead member is still included in the cluster size when the required majority is computed.

This timer runs only while this node can reach a majority.
"""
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
        counts_at_ms: The time from which a new member counts towards the cluster size. It is reset to 0 when the member
            answers a ping.
        gone_since_ms: When the node stopped being a member, or None if it is still a member.
        is_restored: Whether the node was read from the journal.
    """

    join_number: int
    # A new member that counted before it could answer pings might turn this node's majority into a minority.
    counts_at_ms: int = 0
    gone_since_ms: int | None = None
    is_restored: bool = False


class Majority:
    """Tracks whether this node can reach a majority of the members. If it can, it holds the *quorum lease*.

    Unless `partition="majority"` is set, the node always holds the lease.
    """

    def __init__(self, member_list: MemberList, profile: Profile, limits: Limits, outbox: Outbox) -> None:
        self.is_enabled = limits.majority
        self.has_lease = not self.is_enabled
        self._quorum = limits.quorum
        self._member_list = member_list
        self._outbox = outbox
        self._heartbeat_ms = profile.heartbeat_ms
        self.lease_ms = profile.silence_ms + 2 * profile.ping_ms
        self._grace_ms = max(limits.solo_after_ms, self.lease_ms)
        self._granted_at_ms: dict[Incarnation, int] = {}
        self._voters: dict[NodeId, _Voter] = {}
        self._lease_since_ms: int | None = None  # None while this node has no lease
        self._has_had_lease = False
        self._has_waiting_callers = self.is_enabled
        self._first_lease_deadline_ms: int | None = None  # None until this node has joined
        self._ping_at_ms = 0
        self._now_ms = 0

    # --- reading --------------------------------------------------------------------------------------------------

    @property
    def is_awaiting_first_lease(self) -> bool:
        """Whether this node has just started and is still trying to reach a majority of the members.

        While this is true, the node delays requests such as enqueue calls instead of refusing them.
        """
        if not self.is_enabled or self._has_had_lease:
            return False
        return self._first_lease_deadline_ms is None or self._now_ms < self._first_lease_deadline_ms

    @property
    def takeover_delay_ms(self) -> int:
        """The time to wait before starting the jobs of a member that a majority has declared dead."""
        # Add a tenth to the lease to allow for clock drift.
        return self.lease_ms * 11 // 10 if self.is_enabled else 0

    def is_quorum(self, incarnations: Collection[Incarnation]) -> bool:
        """Return whether the given members and this node together form a majority."""
        if not self.is_enabled:
            return True
        nodes = self._voting_nodes(incarnations)
        if self._quorum:
            return len(nodes) >= self._quorum
        voters = self._active_voters()
        if voters and 2 * len(nodes) == len(voters):
            # In an even split, the half with the oldest member wins.
            return min(voters, key=lambda node: (self._voters[node].join_number, node)) in nodes
        return 2 * len(nodes) > len(voters)

    def _voting_nodes(self, incarnations: Collection[Incarnation]) -> set[NodeId]:
        """Return this node and the members among `incarnations`, without the recovery nodes."""
        members = [self._member_list.local, *map(self._member_list.get, incarnations)]
        return {member.incarnation.node for member in members if member and not member.info.is_recovery_node}

    def _active_voters(self) -> list[NodeId]:
        """Return the nodes that currently count towards the cluster size from which the majority is computed."""
        return [node for node, voter in self._voters.copy().items() if voter.counts_at_ms <= self._now_ms]

    def has_replied_since(self, incarnation: Incarnation, at_ms: int) -> bool:
        """Return whether the member has answered a ping that was sent after `at_ms`.

        Unless `partition="majority"` is set, always return True.
        """
        return not self.is_enabled or self._granted_at_ms.get(incarnation, 0) > at_ms

    def describe_missing_quorum(self) -> str:
        """Return a message for users that explains why this node cannot reach a majority."""
        # `enqueue_soon` calls this method from other threads, so the helpers iterate over copies.
        reachable_count = len(self._voting_nodes(self._granting_members()))
        if self._quorum:
            return f"too few members are reachable ({reachable_count}); the quorum setting requires {self._quorum}"
        return (
            f"only {reachable_count} of {len(self._active_voters())} members are reachable, "
            'but partition="majority" requires a majority'
        )

    # --- changing -------------------------------------------------------------------------------------------------

    def restore_voters(self, nodes: Iterable[NodeId]) -> None:
        """Restore the cluster size after a restart, so that the required majority is computed correctly.

        `nodes` are the former members that are recorded in the journal.
        """
        for node in nodes:
            self._voters.setdefault(node, _Voter(UNKNOWN_JOIN_NUMBER, is_restored=True))

    def record_grant(self, sender: Incarnation, pinged_at_ms: int, now_ms: int) -> None:
        """Record a member's reply to the ping that this node sent at `pinged_at_ms`."""
        if self.is_enabled and self._granted_at_ms.get(sender, 0) < pinged_at_ms <= now_ms:
            self._granted_at_ms[sender] = pinged_at_ms
            if sender.node in self._voters:
                self._voters[sender.node].counts_at_ms = 0

    def reset_after_rejoin(self) -> None:
        """Forget which members have answered this node's pings, because this node has rejoined the cluster.

        Those answers were for the old incarnation, so they no longer count towards a majority.
        """
        self._granted_at_ms.clear()

    def update_lease(self, now_ms: int) -> None:
        """Recompute whether a majority of the members has recently answered this node's pings (the quorum lease).

        Call this before handling any message, call or timer, and after the members have changed.
        """
        if not self.is_enabled:
            return
        self._now_ms = now_ms
        local = self._member_list.local
        if local.join_number and self._first_lease_deadline_ms is None:
            self._first_lease_deadline_ms = now_ms + self._grace_ms
        self._update_voters(now_ms)
        has_quorum = bool(local.join_number) and self.is_quorum(self._granting_members())
        if has_quorum and self._lease_since_ms is None:
            self._lease_since_ms, self.has_lease = now_ms, True
            if self._has_had_lease:
                self._outbox.emit(MajorityRegained())
            self._has_had_lease = True
            self._update_voters(now_ms)
        elif not has_quorum and self._lease_since_ms is not None:
            self._lease_since_ms, self.has_lease = None, False
            if local.state is not MemberState.LEFT:  # The members do not answer a node that has left.
                self._outbox.emit(MajorityLost(self.describe_missing_quorum()))

    def take_wait_ended(self) -> bool:
        """Return whether this node has just stopped waiting for a majority at startup.

        The wait ends when a majority is reached or the wait times out. Only the first call after that returns True. The
        caller must then handle the requests that were delayed.
        """
        has_ended = self._has_waiting_callers and not self.is_awaiting_first_lease
        self._has_waiting_callers = self._has_waiting_callers and not has_ended
        return has_ended

    def _granting_members(self) -> list[Incarnation]:
        since_ms = self._now_ms - self.lease_ms
        return [
            incarnation
            for incarnation, pinged_at_ms in self._granted_at_ms.copy().items()
            if pinged_at_ms > since_ms and incarnation in self._member_list
        ]

    def _update_voters(self, now_ms: int) -> None:
        """Update the set of nodes from which the majority is computed.

        New members are added. Members that have left, or have been dead for long enough, are removed.
        """
        join_numbers = {
            member.incarnation.node: member.join_number
            for member in self._member_list
            if member.join_number and not member.info.is_recovery_node
        }
        if self._lease_since_ms is not None or not self._has_had_lease:
            for node, join_number in join_numbers.items():
                voter = self._voters.get(node)
                if voter is not None:
                    voter.join_number, voter.gone_since_ms = join_number, None
                    continue
                replaced_node = next(
                    (
                        voter_node
                        for voter_node in self._voters
                        if voter_node not in join_numbers and self._has_had_lease
                    ),
                    None,
                )
                if replaced_node is not None:
                    del self._voters[replaced_node]
                self._voters[node] = _Voter(join_number, now_ms + self.lease_ms if self._has_had_lease else 0)
        if len(self._voters) == len(join_numbers) and all(node in join_numbers for node in self._voters):
            return
        last_departure: dict[NodeId, DepartedMember] = {}
        for departed in self._member_list.departed.values():
            node = departed.info.incarnation.node
            if node not in last_departure or last_departure[node].info.incarnation < departed.info.incarnation:
                last_departure[node] = departed
        for node, voter in list(self._voters.items()):
            if node in join_numbers:
                voter.gone_since_ms = None
                continue
            if voter.gone_since_ms is None:
                voter.gone_since_ms = now_ms
            is_expired = (
                self._lease_since_ms is not None
                and now_ms - max(voter.gone_since_ms, self._lease_since_ms) >= DEAD_VOTER_RETENTION_MS
            )
            last = last_departure.get(node)
            # Without a lease nothing expires, so a series of short-lived members would prevent the first one for ever.
            is_passing = not (self._has_had_lease or voter.is_restored) and last is not None and last.is_confirmed
            if is_expired or is_passing or (last is not None and last.state is MemberState.LEFT):
                del self._voters[node]

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Ping all members to renew this node's quorum lease, once per heartbeat interval."""
        if not self.is_enabled or now_ms < self._ping_at_ms:
            return
        self._ping_at_ms = now_ms + self._heartbeat_ms
        for member in self._member_list.others:
            # The ping's number is the time of sending, and the reply returns it.
            self._outbox.send(member.incarnation, Ping(now_ms))
        for incarnation in [incarnation for incarnation in self._granted_at_ms if incarnation not in self._member_list]:
            del self._granted_at_ms[incarnation]

    def deadline_ms(self) -> int | None:
        """Return the time of the next timer, or None.

        There are two timers: one for pinging the members, and one for ending the wait for a majority at startup.
        """
        if not self.is_enabled:
            return None
        deadlines = [self._ping_at_ms] if self._member_list.others else []
        if self.is_awaiting_first_lease and self._first_lease_deadline_ms is not None:
            deadlines.append(self._first_lease_deadline_ms)
        return min(deadlines, default=None)
