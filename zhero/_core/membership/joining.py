"""Joining a cluster, and merging member lists that differ.

A *seed* is the address of a node that may be a member. A new node sends join requests (`SyncMembers`) to more and more
seeds, until a member admits the node. The member replies with its member list. The reply also gives the new node a
*join number*, which is one more than the highest join number in that list.

If several nodes start together and find no cluster, the node that started first creates the cluster; see
`founding.py`. A node without seeds starts a cluster immediately.

Three mechanisms make the member lists converge:

- Each heartbeat carries a hash of the sender's list. If the hashes of two members differ for `sync_ms`, the members
  exchange their lists.
- If a node was declared dead but still sends messages, the receiver notifies the node. The node then rejoins.
- Each node contacts the seeds and the dead members about every `retry_ms`. This reunites the two sides of a network
  partition after they have declared each other dead. With `join`, a seed on a host without members is contacted more
  often, because a node that starts there may not know this cluster. A node that has just joined also contacts the
  remaining seeds more often, because they may have formed another cluster at the same time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random

from zhero._model.rules.validation import is_valid_member_update
from zhero._model.schema.effects import SendToEndpoint
from zhero._model.schema.events import Joined, PeerMisbehaved, SeedsSilent
from zhero._model.schema.gossip import IdentityInUse, MemberUpdates, SyncMembers
from zhero._model.schema.limits import MEMBERS_MAX_COUNT, NUMBER_MAX, Limits, Profile
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate
from zhero._model.schema.messages import Frame, Message
from zhero._model.schema.timestamps import earliest

from ..effects.buffer import EffectBuffer
from .detector import FailureDetector
from .founding import UNRESOLVED, Founding
from .member_list import DepartedMember, Member, MemberList
from .silent_seeds import SilentSeeds
from .swim import Swim

FIRST_RETRY_MS = 200
"""Delay before an unanswered join request is repeated. It doubles each time, up to four heartbeat intervals."""
FIRST_MERGE_RETRY_MS = 1_000
"""Delay before a new member contacts the seeds that are not members. It doubles each time, up to `Profile.retry_ms`."""
# Keep this small: every seed that admits the node sends an update to all members.
INITIAL_SEED_COUNT = 2
"""The number of seed addresses that a node contacts in its first attempt to join. It doubles with each retry."""
SILENCE_NOTICE_MS = 5_000
"""Time after which a node with `join` that has not joined yet reports the seeds for which it waits."""
ABSENT_SEED_RETRY_MS = 6_000
"""The interval between join requests of a member to the seeds on hosts that have no member.

The runtime tries to deliver each request for 5 s, so a node that starts at such a seed is found almost at once.
"""
DEAD_RETRY_MAX_COUNT = 8
"""Maximum number of dead members that a node tries to contact in one round of reconnection attempts."""
ANNOUNCE_MS_PER_MEMBER = 5
"""The minimum interval between two announcements of new members in a large cluster, in milliseconds per member."""
SYNCS_PER_HEARTBEAT = 4
"""Maximum number of member list exchanges that a node starts per heartbeat interval."""
# The interval grows with the cluster, because a larger cluster has longer lists and more exchanges.
SYNC_MS_PER_MEMBER = 20
"""The minimum interval between two exchanges of member lists, in milliseconds per cluster member."""


@dataclass(eq=False, repr=False)
class Joining:
    """Joins this node to a cluster, and admits other nodes.

    Args:
        on_joined: Called with the current time when this node has become a member.
    """

    _member_list: MemberList
    _swim: Swim
    _detector: FailureDetector
    _profile: Profile
    _effects: EffectBuffer
    _rng: Random
    _on_joined: Callable[[int], None]
    _limits: Limits

    def __post_init__(self) -> None:
        self.founding = Founding(self._limits)
        self.silent_seeds = SilentSeeds(self._member_list)
        self._seeds: dict[str, None] = {}
        self._contacted_seeds: dict[str, None] = {}  # seeds that were sent a join request
        self._is_searching = False
        self._has_given_up = False
        self._notice_at_ms: int | None = None
        self._retry_at_ms: int | None = None
        self._absent_retry_at_ms: int | None = None
        self._retry_delay_ms = FIRST_RETRY_MS
        self._seeds_per_attempt = INITIAL_SEED_COUNT
        self._view_differs_since_ms: dict[Incarnation, int] = {}
        self._next_sync_at_ms = 0
        self._unannounced: list[Member] = []  # admitted by this node
        self._announce_at_ms = 0
        self._notified_dead_at_ms: dict[Incarnation, int] = {}

    @property
    def is_member(self) -> bool:
        return self._member_list.local.join_number > 0

    # --- seeds ----------------------------------------------------------------------------------------------------

    def start(self, seeds: Sequence[str], has_older_local_node: bool, now_ms: int) -> None:
        """Start sending join requests to the seed addresses. Without seed addresses, start a new cluster alone.

        Args:
            has_older_local_node: Whether one of the seeds is a running node that started before this node. That older
                node founds the cluster, or has already done so.
        """
        self.founding.start(has_older_local_node, now_ms)
        self._set_seeds(seeds)
        if self._seeds or self.founding.silent_seeds:
            self._is_searching = True
            self._notice_at_ms = now_ms + SILENCE_NOTICE_MS if self.founding.needs_every_seed else None
            self._retry_at_ms = now_ms
        else:
            self._become_member(1, now_ms)

    def update_seeds(self, seeds: Sequence[str], now_ms: int) -> None:
        """Replace the seed addresses, and contact the newly added addresses at once."""
        old_seeds = self._seeds
        self._set_seeds(seeds)
        if not self._has_given_up and any(seed not in old_seeds for seed in self._seeds):
            self._retry_at_ms = now_ms

    def _set_seeds(self, seeds: Sequence[str]) -> None:
        own_endpoint = self._member_list.local.info.endpoint
        others = dict.fromkeys(seed for seed in seeds if seed.removeprefix(UNRESOLVED) != own_endpoint)
        self.founding.set_seeds(others)
        self.silent_seeds.set_seeds(others if self.founding.needs_every_seed else ())
        self._seeds = dict.fromkeys(seed for seed in others if not seed.startswith(UNRESOLVED))

    def handle_seed_left(self, now_ms: int) -> None:
        """Found a cluster without further waiting if every local seed has answered that it has left."""
        left = {item.info.endpoint for item in self._member_list.departed.values() if item.state is MemberState.LEFT}
        is_alone = not (self.founding.needs_every_seed or self._member_list.others)
        if self._is_searching and is_alone and left.issuperset(self._seeds):
            self._become_member(1, now_ms)

    def _become_member(self, join_number: int, now_ms: int) -> None:
        local = self._member_list.local
        # Several members may each have given this node a join number. Raising the count makes this one override the
        # rest.
        self._member_list.set_counters(local, min(local.refute_count + 1, NUMBER_MAX), join_number)
        self._is_searching, self._notice_at_ms = False, None
        self._contacted_seeds.clear()
        self._retry_delay_ms = FIRST_MERGE_RETRY_MS
        self._retry_at_ms = self._next_retry_ms(now_ms, has_targets=bool(self._seeds))
        self._absent_retry_at_ms = now_ms + ABSENT_SEED_RETRY_MS if self.founding.needs_every_seed else None
        if not self._member_list.is_large:
            self._swim.broadcast(local.as_update)
        if self._member_list.others or self._seeds:
            self._effects.emit(Joined(join_number, len(self._member_list.others)))
        # These nodes would otherwise learn of the cluster only from their next request, perhaps after their timeout.
        for endpoint in self.founding.starting_nodes if self.founding.needs_every_seed else ():
            self._send_to_endpoint(endpoint, self._make_sync(wants_reply=True))
        self._on_joined(now_ms)

    def _next_retry_ms(self, now_ms: int, *, has_targets: bool) -> int:
        """Return when this member next contacts the seeds. `has_targets` means that some may not be members."""
        interval_ms = self._profile.retry_ms
        delay_ms = interval_ms // 2 + self._rng.randrange(interval_ms)
        if has_targets and self._retry_delay_ms < interval_ms // 2:
            delay_ms, self._retry_delay_ms = self._retry_delay_ms, 2 * self._retry_delay_ms
        return now_ms + delay_ms

    def _retry(self, now_ms: int) -> None:
        """Send a join request to each seed address that is not a member.

        If this node has already joined, also contact some dead members, in case a network partition has ended.
        """
        # Without a majority a suspect is never declared dead. A new process that does not know this node may listen at
        # its address by now.
        lost_endpoints = [member.info.endpoint for member in self._swim.lasting_suspects]
        live_endpoints = {member.info.endpoint for member in self._member_list}.difference(lost_endpoints)
        targets = [seed for seed in self._seeds if seed not in live_endpoints]
        if self.is_member:
            has_targets = bool(targets)
            lost_endpoints += [
                departed.info.endpoint
                for departed in self._member_list.departed.values()
                if departed.state is MemberState.DEAD
            ]
            candidates = list(dict.fromkeys(lost_endpoints))
            candidates = [
                candidate
                for candidate in candidates
                if candidate not in live_endpoints and candidate not in self._seeds
            ]
            targets += self._rng.sample(candidates, min(DEAD_RETRY_MAX_COUNT, len(candidates)))
            self._retry_at_ms = self._next_retry_ms(now_ms, has_targets=has_targets)
        else:
            targets = targets[: self._seeds_per_attempt]
            self._contacted_seeds.update(dict.fromkeys(targets))
            self._seeds_per_attempt *= 2
            self._retry_at_ms = now_ms + self._retry_delay_ms
            self._retry_delay_ms = min(4 * self._profile.heartbeat_ms, 2 * self._retry_delay_ms)
        for endpoint in targets:
            self._send_join_request(endpoint)

    def _retry_absent_seeds(self, now_ms: int) -> None:
        """Send a join request to each seed on a host that has no member."""
        self._absent_retry_at_ms = now_ms + ABSENT_SEED_RETRY_MS
        hosts = {member.info.host for member in self._member_list}
        for seed in self._seeds:
            if seed.rpartition(":")[0] not in hosts:
                self._send_join_request(seed)

    def _send_join_request(self, endpoint: str) -> None:
        request = self._make_sync(wants_reply=True)
        if self.founding.needs_every_seed:
            request.asked_seed = endpoint
        self._send_to_endpoint(endpoint, request)

    def give_up(self, endpoints: Sequence[str]) -> None:
        """Stop searching for a cluster, and never join or found one.

        Args:
            endpoints: The nodes that may count this node as a member. `withdraw` notifies them.
        """
        self._has_given_up, self._is_searching = True, False
        self._retry_at_ms = self._notice_at_ms = None
        own_endpoint = self._member_list.local.info.endpoint
        for endpoint in endpoints:
            if endpoint != own_endpoint and len(self._contacted_seeds) < MEMBERS_MAX_COUNT:
                self._contacted_seeds[endpoint] = None

    def withdraw(self) -> None:
        """Cancel this node's unanswered join requests by sending a leave message to their seed addresses.

        A seed might have admitted this node even though its reply has not arrived.
        """
        known = {member.info.endpoint for member in self._member_list.others}
        for endpoint in self._contacted_seeds:
            if endpoint not in known:
                self._send_to_endpoint(endpoint, MemberUpdates([self._member_list.local.as_update]))
        self._contacted_seeds.clear()

    def _send_to_endpoint(self, endpoint: str, message: Message) -> None:
        self._effects.add_effect(SendToEndpoint(endpoint, Frame(self._swim.local_incarnation, None, [message])))

    # --- member list exchange -----------------------------------------------------------------------------------------

    def _make_sync(self, *, wants_reply: bool) -> SyncMembers:
        updates = [self._member_list.local.as_update]
        updates += [member.as_update for member in self._member_list.others]
        return SyncMembers(updates, wants_reply)

    def _send_sync(self, member: Incarnation, now_ms: int, *, wants_reply: bool, answered_seed: str = "") -> None:
        """Send this node's member list to a member."""
        sync = self._make_sync(wants_reply=wants_reply)
        sync.answered_seed = answered_seed
        sync.updates[1:1] = self._left_predecessors(self._member_list.others, now_ms)
        self._effects.send(member, sync)

    def _left_predecessors(self, members: list[Member], now_ms: int) -> list[MemberUpdate]:
        """Return an update for each process that has recently left, and whose node id or address a member now has.

        A node that joins while a process leaves can miss the leave message. It would declare that process dead on
        learning of the successor, so these updates must come before the successor's.
        """
        by_node = {member.incarnation.node: member for member in members}
        by_endpoint = {member.info.endpoint: member for member in members}
        updates: list[MemberUpdate] = []
        for incarnation, departed in reversed(self._member_list.departed.items()):
            if now_ms - departed.since_ms >= self._profile.suspicion_ms:
                break
            successor = by_node.get(incarnation.node) or by_endpoint.get(departed.info.endpoint)
            if departed.state is MemberState.LEFT and successor and successor.incarnation.boot > incarnation.boot:
                updates.append(departed.as_update)
        return updates

    def handle_sync(self, sender: Incarnation, message: SyncMembers, now_ms: int) -> None:
        """Merge the sender's member list into the local list, and admit the sender if it is not a member yet.

        The first entry of the message describes the sender.
        """
        if self._has_given_up:
            return
        if message.updates and not is_valid_member_update(message.updates[0]):
            self._effects.emit(PeerMisbehaved(sender, "the peer's own entry in its member list is invalid"))
            return
        if (
            not message.updates
            or message.updates[0].member.incarnation != sender
            or sender.node == self._swim.local_incarnation.node
        ):
            self._handle_duplicate_identity(sender, message)
            return
        sender_update = message.updates[0]
        member = self._member_list.get(sender)
        needs_join_number = member is None and not sender_update.join_number
        if member is None:
            member = self._admit_sender(message, now_ms)
        if member is None:
            return
        member.last_seen_at_ms = max(member.last_seen_at_ms, now_ms)
        self.silent_seeds.record_answer(message.answered_seed, member.info.host)
        for update in message.updates:
            if (
                update.member.incarnation == self._swim.local_incarnation
                and 0 < update.join_number <= NUMBER_MAX
                and not self.is_member
            ):
                self._become_member(update.join_number, now_ms)
        self._swim.apply_updates(sender, message.updates, now_ms)
        if (message.wants_reply or needs_join_number) and sender in self._member_list:
            self._send_sync(sender, now_ms, wants_reply=False, answered_seed=message.asked_seed)

    def introduce_to(self, info: MemberInfo) -> None:
        """Send this node's member list to the node `info`, so that the two nodes exchange their lists.

        Call this if the other node treats this node as a member, but is missing from this node's member list.
        """
        if not (self._swim.has_left or self._has_given_up):
            self._send_to_endpoint(info.endpoint, self._make_sync(wants_reply=True))

    def _handle_duplicate_identity(self, sender: Incarnation, message: SyncMembers) -> None:
        """Decide which process must stop when another process uses the same node id as this process.

        `message` contains the other process's member list. The rules are:

        - If the other process is still joining, it must stop.
        - If both processes are members, the process with the shorter member list must stop.
        - If the lists are equally long, the process that started later must stop.
        """
        is_rival = sender.node == self._swim.local_incarnation.node and sender.boot != self._swim.local_incarnation.boot
        if not (is_rival and message.updates and self.is_member):
            return
        sender_update = message.updates[0]
        known_count = 1 + len(self._member_list.others)
        has_precedence = (-known_count, self._swim.local_incarnation.boot) < (-len(message.updates), sender.boot)
        if has_precedence or not sender_update.join_number:
            self._send_to_endpoint(sender_update.member.endpoint, IdentityInUse(self._member_list.local.info))
        elif message.wants_reply:
            # This process must stop. The other process applies the same rules to this list, and rejects this process.
            self._send_to_endpoint(sender_update.member.endpoint, self._make_sync(wants_reply=False))

    def _admit_sender(self, message: SyncMembers, now_ms: int) -> Member | None:
        """Try to admit a node that has sent a join request.

        Return the new `Member`, or None if it cannot be admitted now.
        """
        sender_update = message.updates[0]
        incarnation = sender_update.member.incarnation
        existing = self._member_list.get_by_node(incarnation.node)
        if existing is not None and existing.incarnation.boot != incarnation.boot:
            self._detector.check_identity_conflict(existing, sender_update.member, now_ms)
            return None
        if existing is not None and existing.incarnation > incarnation:
            return None
        # A delayed frame can arrive after its sender has rejoined and then departed. Another process is admitted even
        # with an earlier start time, because its clock may have been set back.
        if self._member_list.has_departed_since(incarnation):
            return None
        if existing is not None:
            self._swim.replace_member(existing, incarnation, now_ms)
        if sender_update.join_number:
            # A member that only introduces itself is announced by the member that has admitted it.
            is_introduction = len(message.updates) == 1 and not message.wants_reply
            if is_introduction or not self.is_member:
                return self._swim.admit(sender_update, now_ms)
            return self._admit(sender_update, now_ms)
        if not self.is_member:
            self._handle_starting_node(sender_update.member, message, now_ms)
            if not self.founding.may_found_with_peer(now_ms):
                return None  # the other node repeats its request
            self._become_member(1, now_ms)
        join_number = min(self._member_list.max_join_number + 1, NUMBER_MAX)  # two members may get the same number
        return self._admit(
            MemberUpdate(sender_update.member, MemberState.ALIVE, sender_update.refute_count, join_number), now_ms
        )

    def _handle_starting_node(self, other: MemberInfo, message: SyncMembers, now_ms: int) -> None:
        """Handle a message from a node that is searching for a cluster, as this node is."""
        # A seed address can differ from the endpoint of the node that listens there, so an answer names the address.
        # A request does not name it.
        self.founding.record_starting_seed(message.answered_seed or other.endpoint)
        if len(self.founding.starting_nodes) < MEMBERS_MAX_COUNT:
            self.founding.starting_nodes[other.endpoint] = other.incarnation.node
        is_older = not self._is_founder(other.incarnation)
        if is_older:
            self.founding.defer_to_older_node(now_ms)
        # An older node may not know this node yet.
        if message.asked_seed or (is_older and not message.answered_seed):
            answer = self._make_sync(wants_reply=True)
            answer.answered_seed = message.asked_seed
            self._send_to_endpoint(other.endpoint, answer)

    def _is_founder(self, other: Incarnation) -> bool:
        """Return whether this node started before `other`, and should therefore be the one to found the cluster."""
        local = self._swim.local_incarnation
        return (local.boot, local.node) < (other.boot, other.node)

    def _admit(self, update: MemberUpdate, now_ms: int) -> Member | None:
        member = self._swim.admit(update, now_ms)
        if member is not None:
            self._unannounced.append(member)
            if not self._member_list.is_large or now_ms >= self._announce_at_ms:
                self._announce(now_ms)
        return member

    def _announce(self, now_ms: int) -> None:
        """Inform all members about the nodes that this node has admitted since its last announcement."""
        admitted, self._unannounced = self._unannounced, []
        self._announce_at_ms = now_ms + ANNOUNCE_MS_PER_MEMBER * len(self._member_list.members)
        if admitted := [member for member in admitted if member.incarnation in self._member_list]:
            self._swim.broadcast(*self._left_predecessors(admitted, now_ms), *(member.as_update for member in admitted))

    def compare_views(self, member: Member, now_ms: int) -> None:
        """Exchange member lists with `member` if the two nodes' lists have differed for at least `sync_ms`.

        To detect a difference, this node compares the hash of its own list with the hash in the member's last
        heartbeat.
        """
        if member.view_hash == self._member_list.view_hash:
            if self._view_differs_since_ms:
                self._view_differs_since_ms.pop(member.incarnation, None)
            return
        since_ms = self._view_differs_since_ms.setdefault(member.incarnation, now_ms)
        if now_ms - since_ms >= self._profile.sync_ms and now_ms >= self._next_sync_at_ms:
            self._view_differs_since_ms[member.incarnation] = now_ms
            member_count = len(self._member_list.others) + 1
            self._next_sync_at_ms = now_ms + max(
                self._profile.heartbeat_ms // SYNCS_PER_HEARTBEAT, member_count * SYNC_MS_PER_MEMBER
            )
            self._send_sync(member.incarnation, now_ms, wants_reply=True)

    # --- members that were declared dead ------------------------------------------------------------------------------

    def notify_dead_sender(self, departed: DepartedMember, now_ms: int) -> None:
        """Reply to a message from a node that was declared dead, and notify that node of its state.

        Each node is notified at most once per heartbeat interval.
        """
        incarnation = departed.info.incarnation
        if departed.state is MemberState.LEFT:
            return  # its last messages may arrive after its leave message
        if (
            now_ms - self._notified_dead_at_ms.get(incarnation, -self._profile.heartbeat_ms)
            >= self._profile.heartbeat_ms
        ):
            self._notified_dead_at_ms[incarnation] = now_ms
            self._send_to_endpoint(departed.info.endpoint, MemberUpdates([departed.as_update]))

    def reset_after_rejoin(self, now_ms: int) -> None:
        """Announce this node's new incarnation to all members.

        A member ignores this node's messages until it has received the announcement.
        """
        for member in self._member_list.others:
            self._effects.send(member.incarnation, SyncMembers([self._member_list.local.as_update], True))
        self._retry_at_ms = now_ms

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        if self._is_searching and self.founding.poll(now_ms, knows_member=bool(self._member_list.others)):
            self._report_silent_seeds(0)
            if self.founding.silent_seeds:
                wall_ms = self._member_list.time.wall_ms(now_ms)
                self.silent_seeds.record_founding(wall_ms, wall_ms)
            self._become_member(1, now_ms)
        if self._unannounced and now_ms >= self._announce_at_ms:
            self._announce(now_ms)
        if self._notice_at_ms is not None and now_ms >= self._notice_at_ms:
            self._notice_at_ms = None
            self._report_silent_seeds(max(1, self.founding.timeout_at_ms - now_ms))
        if self._retry_at_ms is not None and now_ms >= self._retry_at_ms:
            self._retry(now_ms)
        if self._absent_retry_at_ms is not None and now_ms >= self._absent_retry_at_ms:
            self._retry_absent_seeds(now_ms)

    def _report_silent_seeds(self, remaining_ms: int) -> None:
        if self.founding.needs_every_seed and self.founding.silent_seeds:
            self._effects.emit(SeedsSilent(tuple(self.founding.silent_seeds), remaining_ms))

    def process_pending(self) -> None:
        """Clean up the timestamps that are stored for nodes that have been removed from the member list."""
        if len(self._view_differs_since_ms) > len(self._member_list.others):
            for incarnation in [
                incarnation for incarnation in self._view_differs_since_ms if incarnation not in self._member_list
            ]:
                del self._view_differs_since_ms[incarnation]
        if len(self._notified_dead_at_ms) > len(self._member_list.departed):
            for incarnation in [
                incarnation
                for incarnation in self._notified_dead_at_ms
                if incarnation not in self._member_list.departed
            ]:
                del self._notified_dead_at_ms[incarnation]

    def deadline_ms(self) -> int | None:
        """Return when to contact the seeds again, to start a cluster alone or to announce new members, or None."""
        if self._unannounced:
            return earliest(self._announce_at_ms, self._search_deadline_ms())
        return self._search_deadline_ms()

    def _search_deadline_ms(self) -> int | None:
        if self._is_searching:
            found_at_ms = self.founding.due_at_ms(knows_member=bool(self._member_list.others))
            return earliest(found_at_ms, self._notice_at_ms, self._retry_at_ms)
        if self._seeds:
            return earliest(self._retry_at_ms, self._absent_retry_at_ms)
        return self._retry_at_ms if self._member_list.departed or self._swim.lasting_suspects else None
