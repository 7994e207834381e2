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

The majority is computed over the *voters*: the nodes that were members when this node last held the lease (see
`voters.py`). A recovery node has no vote, but needs a lease like any other node.
"""

from collections.abc import Collection

from zhero._model.schema.events import MajorityLost, MajorityRegained
from zhero._model.schema.gossip import Ping, Pong
from zhero._model.schema.limits import Limits, Profile
from zhero._model.schema.members import Incarnation, MemberState

from ..effects.buffer import EffectBuffer
from .member_list import MemberList
from .voters import Voters


class Majority:
    """Tracks whether this node can reach a majority of the members. If it can, it holds the *quorum lease*.

    Unless `partition="majority"` is set, the node always holds the lease.
    """

    def __init__(self, member_list: MemberList, profile: Profile, limits: Limits, effects: EffectBuffer) -> None:
        self.is_enabled = limits.majority
        self.has_lease = not self.is_enabled
        self._quorum = limits.quorum
        self._member_list = member_list
        self._effects = effects
        self._heartbeat_ms = profile.heartbeat_ms
        self.lease_ms = profile.silence_ms + 2 * profile.ping_ms
        self._grace_ms = max(limits.solo_after_ms, self.lease_ms)
        self._granted_at_ms: dict[Incarnation, int] = {}
        self.voters = Voters(member_list, limits.quorum, self.lease_ms)
        self._lease_since_ms: int | None = None  # None while this node has no lease
        self._has_had_lease = False
        self._has_waiting_callers = self.is_enabled
        self._first_lease_deadline_ms: int | None = None  # None until this node has joined
        self._ping_at_ms = 0
        self._added_at_ms: int | None = None  # the latest join that has caused an early ping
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
        return not self.is_enabled or self.voters.is_quorum(incarnations)

    def has_replied_since(self, incarnation: Incarnation, at_ms: int) -> bool:
        """Return whether the member has answered a ping that was sent after `at_ms`.

        Unless `partition="majority"` is set, always return True.
        """
        return not self.is_enabled or self._granted_at_ms.get(incarnation, 0) > at_ms

    def describe_missing_quorum(self) -> str:
        """Return a message for users that explains why this node cannot reach a majority."""
        # `enqueue_soon` calls this method from other threads, so the helpers iterate over copies.
        granting = self._granting_members()
        votes_count = len(self.voters.votes(granting))
        if self._quorum:
            reason = f"too few members are reachable ({votes_count}); the quorum setting requires {self._quorum}"
        else:
            reason = (
                f"only {votes_count} of {len(self.voters.active())} members are reachable, "
                'but partition="majority" requires a majority'
            )
        if votes_count < len(self.voters.candidates(granting)):
            reason += "; workers that a host has added do not count while other members are unreachable"
        return reason

    # --- changing -------------------------------------------------------------------------------------------------

    def handle_pong(self, sender: Incarnation, message: Pong, now_ms: int) -> None:
        """Record a member's reply to a ping. The number of a ping that renews the lease is the time of sending."""
        if not self.is_enabled:
            return
        if not self._has_had_lease:
            self.voters.adopt(message.voters)
        if self._granted_at_ms.get(sender, 0) < message.ref <= now_ms:
            self._granted_at_ms[sender] = message.ref
            self.voters.record_reply(sender.node)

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
        if not self.voters.is_established and self._added_at_ms != self._member_list.last_added_at_ms:
            # Ask for the voters at once, because the members that know them may be about to stop.
            self._added_at_ms, self._ping_at_ms = self._member_list.last_added_at_ms, now_ms
        self.voters.update(self._granted_at_ms, self._lease_since_ms, now_ms)
        has_quorum = bool(local.join_number) and self.is_quorum(self._granting_members())
        if has_quorum and self._lease_since_ms is None:
            self._lease_since_ms, self.has_lease = now_ms, True
            if self._has_had_lease:
                self._effects.emit(MajorityRegained())
            self._has_had_lease = self.voters.is_established = True
            self.voters.update(self._granted_at_ms, now_ms, now_ms)
        elif not has_quorum and self._lease_since_ms is not None:
            self._lease_since_ms, self.has_lease = None, False
            if local.state is not MemberState.LEFT:  # The members do not answer a node that has left.
                self._effects.emit(MajorityLost(self.describe_missing_quorum()))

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

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Ping all members to renew this node's quorum lease, once per heartbeat interval."""
        if not self.is_enabled or now_ms < self._ping_at_ms:
            return
        self._ping_at_ms = now_ms + self._heartbeat_ms
        for member in self._member_list.others:
            # The ping's number is the time of sending, and the reply returns it.
            self._effects.send(member.incarnation, Ping(now_ms, wants_voters=not self._has_had_lease))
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
