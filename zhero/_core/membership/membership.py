"""The entry point of the membership layer: it connects the components and filters incoming frames.

A frame that is addressed to another incarnation is dropped. The handling of other frames depends on their sender:

- A frame from a member shows that the member is alive. Its ack and its reliable messages are passed to `Link`.
- If the sender has left or was declared dead, only its reports about this node's state are applied, and the leave
  messages that a sender which has left relays. A sender that was declared dead is notified, so that it can rejoin.
- Any other sender may send only client requests, join requests, its own leave message, reports of a duplicate node id,
  and reports about this node's state.

`ReleaseGate` first removes what comes from, or is about, a process with an unsupported release of zhero.

Messages that are not about membership are returned to the engine.

A process can run for some time after its node has left. The members no longer send it replies or leave messages, so the
node stops monitoring them: it would otherwise report healthy members as dead or unresponsive.
"""

from collections.abc import Callable
from dataclasses import replace
from itertools import islice
from random import Random
from typing import Any

from zhero._model.rules.validation import (
    are_valid_pools,
    is_valid_heartbeat,
    is_valid_loss,
    is_valid_member,
    is_valid_member_update,
    is_valid_pause,
    is_valid_spec,
    misbehavior_event,
)
from zhero._model.schema.events import IdentityTaken, PeerMisbehaved
from zhero._model.schema.gossip import (
    PROTOCOL,
    GetTaskTable,
    Heartbeat,
    IdentityInUse,
    IndirectPing,
    IndirectPong,
    IndirectProbe,
    IndirectProbeResult,
    MemberUpdates,
    Ping,
    Pong,
    SyncMembers,
    TaskTable,
)
from zhero._model.schema.limits import TASKS_MAX_COUNT, Limits, Profile
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate, ProbeResult
from zhero._model.schema.messages import Frame, Message, Relayed
from zhero._model.schema.overrides import GetOverrides, OverrideUpdates
from zhero._model.schema.requests import AbandonRequest, ClientRequest, Hello, MemberStatus
from zhero._model.schema.timestamps import earliest
from zhero._model.schema.values import FinalReport

from ..effects.buffer import EffectBuffer
from .departures import Departures, leaver_of
from .detector import FailureDetector
from .joining import Joining
from .link import Link
from .majority import Majority
from .member_list import Member, MemberList
from .override_sync import OverrideSync
from .reachability import Reachability, Relays, Responsiveness
from .release_gate import ReleaseGate
from .swim import Swim

CLIENT_MESSAGES = (ClientRequest, AbandonRequest, Hello)
DRIFT_INTERVAL_MS = 50
"""The shortest time in which the clocks of two members are assumed to drift 1 ms apart.

The value assumes that each clock runs at most 1% too fast or too slow.
"""
# A heartbeat that was already in transit may contain the hash of the old list, and must not cause a new request.
TASKS_REQUEST_DELAY_MS = 2_000
"""Minimum time between receiving a member's list of tasks and requesting that list again."""
TASKS_REQUEST_RETRY_MS = 10_000
"""Time after which an unanswered request for a member's list of tasks is repeated. The reply can be slow."""


class Membership:
    """Keeps this node's member list up to date, and handles all membership messages.

    Args:
        on_joined: Called when this node has become a member.
        on_rejoined: Called with the previous incarnation when this node has rejoined under a new incarnation.
        on_tasks_changed: Called when the tasks that another member defines have changed.
        count_assigned: Returns the number of jobs that are assigned to this node.
    """

    def __init__(
        self,
        member_list: MemberList,
        profile: Profile,
        effects: EffectBuffer,
        rng: Random,
        now_ms: int,
        on_joined: Callable[[int], None],
        on_rejoined: Callable[[Incarnation, int], None],
        on_tasks_changed: Callable[[int], None],
        count_assigned: Callable[[], int],
        limits: Limits,
    ) -> None:
        self._count_assigned = count_assigned
        self._member_list = member_list
        self._effects = effects
        self._pending_work = effects.pending_work
        self._on_rejoined = on_rejoined
        self._on_tasks_changed = on_tasks_changed
        self.link = Link(member_list.local.incarnation, profile, effects, self._introductions)
        self.majority = Majority(member_list, profile, limits, effects)
        self.swim = Swim(member_list, self.link, self.majority, profile, effects, self._reset_after_rejoin)
        self.detector = FailureDetector(member_list, self.swim, profile, effects, rng, now_ms)
        self._responsiveness = Responsiveness(member_list, self.link, profile, effects)
        self.reachability = Reachability(member_list.local.incarnation.node, profile, effects)
        self.joining = Joining(member_list, self.swim, self.detector, profile, effects, rng, on_joined, limits)
        self.release_gate = ReleaseGate(member_list, self.joining, effects)
        self.departures = Departures(member_list, self.swim, self.link, effects)
        self.relays = Relays(member_list, self.swim, self.link, profile)
        self.override_sync = OverrideSync(member_list, effects)
        self.founding, self.silent_seeds = self.joining.founding, self.joining.silent_seeds
        self._request_tasks_at_ms: dict[Incarnation, int] = {}
        self._leave_messages: list[tuple[Incarnation, MemberUpdates]] = []
        self._handlers: dict[type[Any], Callable[[Incarnation, Any, int], None]] = {
            Ping: self._handle_ping,
            Pong: self._handle_pong,
            IndirectPing: self.detector.handle_indirect_ping,
            IndirectPong: self._handle_indirect_pong,
            IndirectProbe: self.detector.handle_indirect_probe,
            IndirectProbeResult: self.detector.handle_indirect_probe_result,
            MemberUpdates: self._handle_updates,
            SyncMembers: self._handle_sync,
            Heartbeat: self._handle_heartbeat,
            GetTaskTable: self._handle_tasks_request,
            TaskTable: self._handle_task_table,
            GetOverrides: self.override_sync.handle_request,
            OverrideUpdates: self.override_sync.handle_updates,
            IdentityInUse: self._handle_identity_in_use,
        }
        self._gossip_types = frozenset(self._handlers)

    # --- input ----------------------------------------------------------------------------------------------------

    def handle_connection_lost(self, incarnation: Incarnation, now_ms: int) -> None:
        if not self.swim.has_left:
            self.detector.handle_connection_lost(incarnation, now_ms)

    def handle_probe_result(self, incarnation: Incarnation, result: ProbeResult, now_ms: int) -> None:
        if not self.swim.has_left:
            self.detector.handle_probe_result(incarnation, result, now_ms)

    def receive(self, frame: Frame, now_ms: int) -> list[Message]:
        """Handle the membership messages in a frame.

        Returns:
            The remaining messages, which come from a member or a client.
        """
        sender, local = frame.sender, self._member_list.local.incarnation
        if frame.to is not None and frame.to != local:
            # Heartbeats correct a member, and the reply to `Hello` corrects a client. Its calls are not carried out,
            # because it may have sent them to another node since.
            is_client = sender not in self._member_list and sender not in self._member_list.departed
            is_call = any(isinstance(message, CLIENT_MESSAGES) for message in frame.messages)
            return [Hello()] if is_client and is_call and frame.to.is_same_process(local) else []
        member = self._member_list.members.get(sender)
        if member is self._member_list.local:
            for message in frame.messages:
                if type(message) is SyncMembers:  # A seed can be another address of this node.
                    self.silent_seeds.record_answer(message.asked_seed, self._member_list.local.info.host)
            return []
        if member is not None:
            return self._receive_from_member(member, frame, now_ms)
        messages = self.release_gate.screen(sender, frame.messages)
        departed = self._member_list.departed.get(sender)
        if departed is None and all(isinstance(message, CLIENT_MESSAGES) for message in messages):
            return messages
        frame = replace(frame, messages=messages)
        self._pending_work.cluster = True
        if departed is not None:
            self._handle_updates_about_self(frame, now_ms)  # both nodes may have declared each other dead
            self.joining.notify_dead_sender(departed, now_ms)
            if departed.state is MemberState.DEAD:
                self._check_reachability(departed.info, frame, now_ms)
            else:
                self._handle_relayed_leave_messages(frame, now_ms)
            return []
        return self._receive_from_non_member(frame, now_ms)

    def _receive_from_member(self, member: Member, frame: Frame, now_ms: int) -> list[Message]:
        messages = frame.messages + self.link.receive(frame, now_ms)
        if not member.was_reached:  # A new member may die before its first heartbeat has arrived.
            member.was_reached = frame.ack > 0 and not self.link.is_relayed(member.incarnation)
        if self.swim.disputed_deaths or not self._gossip_types.isdisjoint(map(type, messages)):
            self._check_reachability(member.info, frame, now_ms)
            return self._handle_gossip(member, self.release_gate.screen_gossip(messages), now_ms)
        self.detector.record_contact(member, now_ms)
        return messages

    def _check_reachability(self, sender: MemberInfo, frame: Frame, now_ms: int) -> None:
        if not self.swim.has_left:  # After a leave, it is correct that join requests do not list this node.
            self.reachability.handle_frame(sender, frame, now_ms)

    def _handle_gossip(self, member: Member, messages: list[Message], now_ms: int) -> list[Message]:
        other_messages = self._apply_gossip(member, messages, now_ms)
        if member.incarnation in self._member_list:
            self.detector.record_contact(member, now_ms)
        contested, self.swim.disputed_deaths = self.swim.disputed_deaths, []
        for incarnation in contested:
            self.handle_connection_lost(incarnation, now_ms)
        return other_messages

    def _apply_gossip(self, member: Member, messages: list[Message], now_ms: int) -> list[Message]:
        """Handle the membership messages among `messages`, and return the remaining messages."""
        # Most heartbeats change nothing, so their handler sets the flag itself.
        if self.swim.disputed_deaths or {*map(type, messages)} != {Heartbeat}:
            self._pending_work.cluster = True
        other_messages: list[Message] = []
        for message in messages:
            handler = self._handlers.get(type(message))
            if handler is None:
                other_messages.append(message)
            elif isinstance(message, MemberUpdates) and any(
                update.member.incarnation == member.incarnation and update.state is MemberState.LEFT
                for update in message.updates
            ):
                self._leave_messages.append((member.incarnation, message))  # handled after the sender's other messages
            elif member.incarnation in self._member_list:  # an earlier message may have removed it
                try:
                    handler(member.incarnation, message, now_ms)
                except Exception as error:  # a bad message must not stop this node
                    self._effects.emit(misbehavior_event(member.incarnation, message, error))
        return other_messages

    def _receive_from_non_member(self, frame: Frame, now_ms: int) -> list[Message]:
        other_messages: list[Message] = []
        for position, message in enumerate(frame.messages, 1):
            if isinstance(message, CLIENT_MESSAGES):
                other_messages.append(message)
            elif isinstance(message, SyncMembers):
                self._handle_sync(frame.sender, message, now_ms)
                member = self._member_list.get(frame.sender)
                if member is not None:  # the sender has just been admitted
                    return other_messages + self._receive_from_member(
                        member, replace(frame, messages=frame.messages[position:]), now_ms
                    )
            elif isinstance(message, MemberUpdates):
                self._handle_leave_of_non_member(frame.sender, message, now_ms)
            elif isinstance(message, IdentityInUse):
                self._handle_identity_in_use(frame.sender, message, now_ms)
            elif type(message) not in self._handlers and type(message) is not Relayed:
                self._effects.emit(PeerMisbehaved(frame.sender, f"sent a {type(message).__name__}"))
        self._handle_updates_about_self(frame, now_ms)
        return other_messages

    def _handle_indirect_pong(self, sender: Incarnation, message: IndirectPong, now_ms: int) -> None:
        if self.detector.handle_indirect_pong(message, now_ms):
            self.relays.request(message.target, sender)

    def receive_relayed(self, sender: Incarnation, message: Relayed, now_ms: int) -> list[Message]:
        """Handle a relayed frame, and return the new messages of its source that are not about membership."""
        frame = None if self.swim.has_left else self.relays.handle(sender, message, now_ms)
        if frame is None:
            return []
        # The frame does not count as contact, so the pings continue and renew the relay.
        messages = self.release_gate.screen_gossip(self.link.receive(frame, now_ms))
        return self._apply_gossip(self._member_list.members[frame.sender], messages, now_ms)

    def _handle_sync(self, sender: Incarnation, message: SyncMembers, now_ms: int) -> None:
        if self.swim.has_left:
            self.departures.notify_new_members(message.updates)
        else:
            self.joining.handle_sync(sender, message, now_ms)

    def _handle_updates(self, sender: Incarnation, message: MemberUpdates, now_ms: int) -> None:
        if leaver_of(message) is not None:
            self.departures.handle_message(sender, message, now_ms)
        elif self.swim.has_left:
            self.departures.notify_new_members(message.updates)
        else:
            self.swim.apply_updates(sender, message.updates, now_ms)

    def _handle_relayed_leave_messages(self, frame: Frame, now_ms: int) -> None:
        """Apply the leave messages of other nodes in a frame whose sender has left."""
        for message in frame.messages:
            if isinstance(message, MemberUpdates) and message.notified and leaver_of(message) is not None:
                self.departures.handle_message(frame.sender, message, now_ms)

    def _handle_leave_of_non_member(self, sender: Incarnation, message: MemberUpdates, now_ms: int) -> None:
        update = leaver_of(message)
        if update is None or update.member.incarnation != sender or not is_valid_member_update(update):
            return
        # A second process with the node id of a member also leaves, after it was rejected.
        if update.join_number and self._member_list.get_by_node(sender.node) is None:
            self.swim.add_tombstone(update, now_ms)
            self.joining.handle_seed_left(now_ms)

    def _handle_updates_about_self(self, frame: Frame, now_ms: int) -> None:
        """Apply the updates about this node's own state in a frame from a non-member. Ignore all other updates."""
        for message in frame.messages:
            if isinstance(message, MemberUpdates):
                about_self = [
                    update
                    for update in message.updates
                    if update.member.incarnation == self._member_list.local.incarnation
                ]
                self.swim.apply_updates(frame.sender, about_self, now_ms)
                self._introduce_if_suspected(frame.sender, message, about_self)

    def _introduce_if_suspected(
        self, sender: Incarnation, message: MemberUpdates, about_self: list[MemberUpdate]
    ) -> None:
        """Send this node's member list to a non-member that suspects this node of being dead.

        The two nodes then add each other as members, which allows this node to refute the suspicion.
        """
        sender_update = next(
            (
                update
                for update in message.updates
                if update.member.incarnation == sender and is_valid_member(update.member)
            ),
            None,
        )
        is_suspected = any(update.state is MemberState.SUSPECT for update in about_self)
        if sender_update is not None and is_suspected and sender not in self._member_list.departed:
            self.joining.introduce_to(sender_update.member)

    @property
    def leavers(self) -> list[Incarnation]:
        """The members whose leave messages wait for `process_leave_messages`."""
        return [sender for sender, _ in self._leave_messages]

    def process_leave_messages(self, now_ms: int) -> None:
        """Remove the members that have sent a leave message.

        Leave messages are deferred until this call, so that the other messages of those members are handled first.
        """
        leave_messages, self._leave_messages = self._leave_messages, []
        for sender, message in leave_messages:
            self.departures.handle_message(sender, message, now_ms)

    # --- heartbeats and task tables -----------------------------------------------------------------------------------

    @property
    def heartbeat_ms(self) -> int:
        """The interval between two heartbeats at the current cluster size."""
        return self.swim.heartbeat_ms

    def make_heartbeat(self, now_ms: int, slots: int, full_percent: int) -> Frame:
        """Return the heartbeat to publish. The heartbeat thread fills in the sequence number and the loop lag."""
        local = self._member_list.local
        heartbeat = Heartbeat(
            0,
            local.join_number,
            self._member_list.view_hash,
            local.tasks_hash,
            slots,
            self._count_assigned(),
            0,
            at_ms=now_ms,
            full_percent=full_percent,
            pools=local.pool_slots,
            directory_id=local.directory_id,
            is_slow=local.is_slow,
            slow_task=local.slow_task,
            is_cold=local.is_cold,
            overrides_hash=self._member_list.overrides.hash,
            machine_id=local.machine_id,
        )
        heartbeat.protocol, heartbeat.shards, heartbeat.is_taking_over = PROTOCOL, local.shards, local.is_taking_over
        return Frame(local.incarnation, None, [heartbeat])

    def _handle_heartbeat(self, sender: Incarnation, heartbeat: Heartbeat, now_ms: int) -> None:
        member = self._member_list.get(sender)
        assert member is not None
        if not is_valid_heartbeat(heartbeat):
            self._effects.emit(PeerMisbehaved(member.incarnation, "the peer sent a heartbeat with out-of-range values"))
            return
        member.shards, member.is_taking_over = heartbeat.shards, heartbeat.is_taking_over
        member.directory_id, member.is_cold = heartbeat.directory_id, heartbeat.is_cold
        if heartbeat.machine_id != member.machine_id:
            member.machine_id, self._pending_work.cluster = heartbeat.machine_id, True
        self.detector.handle_heartbeat(member, heartbeat, now_ms)
        if not self.swim.has_left:
            self._responsiveness.handle_heartbeat(member, self.heartbeat_ms)
        if heartbeat.at_ms:
            self.measure_clock(member, heartbeat.at_ms, now_ms)
            member.clock_measured_at_ms = now_ms
        self.detector.record_contact(member, now_ms)
        self.joining.compare_views(member, now_ms)
        if heartbeat.join_number != member.join_number and heartbeat.join_number:
            self._member_list.set_counters(member, member.refute_count, heartbeat.join_number)
            self._pending_work.cluster = True
        if heartbeat.tasks_hash != member.tasks_hash:
            self._update_task_table(member, heartbeat.tasks_hash, now_ms)
        if not self.swim.has_left:
            self.override_sync.handle_hash(sender, heartbeat.overrides_hash, now_ms)

    def measure_clock(self, member: Member, sent_at_ms: int, now_ms: int) -> None:
        """Update the offset of a member's clock with the time at which the member has sent a message."""
        # The smallest offset is the most accurate, because it includes the least transit time. Let the estimate rise
        # slowly to follow clock drift.
        offset_ms, known_ms = now_ms - sent_at_ms, member.clock_offset_ms
        drift_ms = 1 + max(self.heartbeat_ms, now_ms - member.clock_measured_at_ms) // DRIFT_INTERVAL_MS
        member.clock_offset_ms = offset_ms if known_ms is None else min(offset_ms, known_ms + drift_ms)

    def _update_task_table(self, member: Member, tasks_hash: int, now_ms: int) -> None:
        """Update the stored list of a member's tasks, after its heartbeat has announced a new `tasks_hash`.

        If another member has the same hash, copy that member's list. Otherwise request the list from `member`.
        """
        same_table_member = next((other for other in self._member_list if other.tasks_hash == tasks_hash), None)
        if same_table_member is not None:
            is_uniform = all(other.tasks_hash in (0, tasks_hash) for other in self._member_list)
            member.specs, member.tasks_hash = dict(same_table_member.specs), tasks_hash
            self._pending_work.cluster = True
            if is_uniform:  # the tasks of the cluster stay the same, and merging them again for each member is slow
                self._member_list.clear_matches()
            else:
                self._on_tasks_changed(now_ms)
            return
        # In a small cluster, members send their table to a new member without being asked, so wait for that first.
        first_ms = now_ms if self._member_list.is_large else now_ms + TASKS_REQUEST_DELAY_MS
        if now_ms >= self._request_tasks_at_ms.setdefault(member.incarnation, first_ms):
            self._request_tasks_at_ms[member.incarnation] = now_ms + TASKS_REQUEST_RETRY_MS
            self._effects.send_reliable(member.incarnation, GetTaskTable())

    def _handle_tasks_request(self, sender: Incarnation, message: GetTaskTable, now_ms: int) -> None:
        self.send_task_table(sender)

    def send_task_table(self, to: Incarnation) -> None:
        """Send the list of tasks that this node can run, all stored pause rules and the recent losses to a member."""
        local = self._member_list.local
        specs = list(local.specs.values())
        pauses, losses = self._member_list.pauses.known, self._member_list.losses.known
        table = TaskTable(specs, local.slots, local.tasks_hash, pauses, losses, local.pool_slots)
        table.overrides_hash = self._member_list.overrides.hash
        table.missing, table.founded_at_ms = self._member_list.missing.known, self.silent_seeds.founded_at_ms
        self._effects.send_reliable(to, table, 100 * (len(specs) + len(pauses) + len(losses) + len(table.missing)))

    def _handle_task_table(self, sender: Incarnation, message: TaskTable, now_ms: int) -> None:
        member = self._member_list.get(sender)
        assert member is not None
        self._request_tasks_at_ms[sender] = now_ms + TASKS_REQUEST_DELAY_MS
        advertised = {spec.name: spec for spec in message.specs}
        member.specs = {name: spec for name, spec in islice(advertised.items(), TASKS_MAX_COUNT) if is_valid_spec(spec)}
        if len(member.specs) < len(advertised):
            self._effects.emit(
                PeerMisbehaved(sender, f"the peer sent {len(advertised) - len(member.specs)} invalid task definitions")
            )
        member.tasks_hash = message.hash
        # A new member can be given jobs before its first heartbeat.
        if not member.heartbeat_count and are_valid_pools(message.pools):
            self._member_list.set_slots(member, message.slots, message.pools)
        self._member_list.pauses.merge(filter(is_valid_pause, message.pauses), now_ms)
        wall_ms = self._member_list.time.wall_ms(now_ms)
        self._member_list.losses.merge(filter(is_valid_loss, message.losses), wall_ms)
        self._member_list.missing.merge(message.missing, wall_ms)
        self.silent_seeds.record_founding(message.founded_at_ms, wall_ms)
        self.override_sync.handle_hash(sender, message.overrides_hash, now_ms)
        self._on_tasks_changed(now_ms)

    def _handle_ping(self, sender: Incarnation, message: Ping, now_ms: int) -> None:
        self.detector.handle_ping(sender, message, self.majority.voters.export() if message.wants_voters else [])

    def _handle_pong(self, sender: Incarnation, message: Pong, now_ms: int) -> None:
        self.detector.handle_pong(sender, message, now_ms)
        self.majority.handle_pong(sender, message, now_ms)

    def _handle_identity_in_use(self, sender: Incarnation, message: IdentityInUse, now_ms: int) -> None:
        holder, local = message.member.incarnation, self._member_list.local.incarnation
        # The answer to a late join request of the previous process at this address names this very process.
        if holder.node == local.node and holder.boot != local.boot and is_valid_member(message.member):
            self._effects.emit(IdentityTaken(message.member))

    # --- this node's membership ---------------------------------------------------------------------------------------

    def _reset_after_rejoin(self, previous: Incarnation, now_ms: int) -> None:
        self.joining.reset_after_rejoin(now_ms)
        self.majority.reset_after_rejoin()
        self._request_tasks_at_ms.clear()
        self.override_sync.reset_after_rejoin()
        self._on_rejoined(previous, now_ms)

    def leave(self, report: FinalReport) -> None:
        """Send a leave message to all members, and to the nodes that have not answered this node's join request."""
        self.departures.leave(report)
        self.joining.withdraw()

    def statuses(
        self, owner: Incarnation | None, degraded: int, now_ms: int, *, only_self: bool = False
    ) -> list[MemberStatus]:
        """Return the status of each member in the order of joining, or only that of this node."""
        members = [self._member_list.local] if only_self else [*self._member_list]
        members.sort(key=lambda member: (member.join_number or 1 << 62, member.incarnation))
        return [self._status(member, owner, degraded, now_ms) for member in members]

    def _status(self, member: Member, owner: Incarnation | None, degraded: int, now_ms: int) -> MemberStatus:
        is_local = member is self._member_list.local
        return MemberStatus(
            member=member.info,
            owner=member.incarnation == owner,
            slots=member.slots,
            busy=self._count_assigned() if is_local else member.busy,
            tasks=sorted(member.specs),
            state=member.state,
            join_number=member.join_number,
            lagging=member.is_lagging,
            silent_ms=0 if is_local else max(0, now_ms - member.last_seen_at_ms),
            is_self=is_local,
            degraded=degraded if is_local else 0,
            fenced=is_local and not self.majority.has_lease,
            pools={name: pool.slots for name, pool in member.pools.items()},
            slow=member.is_slow,
            slow_task=member.slow_task,
        )

    # --- time -----------------------------------------------------------------------------------------------------

    def _introductions(self) -> list[Message]:
        """Return a message that makes this node known. In a large cluster, gossip would take seconds to do that."""
        local = self._member_list.local
        is_needed = self._member_list.is_large and local.join_number and not self.swim.has_left
        return [SyncMembers([local.as_update], wants_reply=False)] if is_needed else []

    def tick(self, now_ms: int) -> None:
        if self.swim.has_left:
            return
        self.detector.tick(now_ms)
        self.swim.tick(now_ms)
        self.joining.tick(now_ms)
        self.majority.tick(now_ms)
        self.departures.tick(now_ms)

    def process_pending(self, now_ms: int) -> None:
        """Update the membership components after the member list has changed.

        This checks whether a majority is still reachable, and deletes the state of members that have died or left.
        """
        self.majority.update_lease(now_ms)
        self.detector.process_pending()
        self.joining.process_pending()
        self._responsiveness.forget_departed()
        if len(self._request_tasks_at_ms) > len(self._member_list.others):
            for incarnation in [
                incarnation for incarnation in self._request_tasks_at_ms if incarnation not in self._member_list
            ]:
                del self._request_tasks_at_ms[incarnation]

    def deadline_ms(self) -> int | None:
        if self.swim.has_left:
            return self.link.deadline_ms()
        return earliest(
            self.detector.deadline_ms(),
            self.swim.deadline_ms(),
            self.joining.deadline_ms(),
            self.majority.deadline_ms(),
            self.departures.deadline_ms(),
            self.link.deadline_ms(),
        )

    def check(self) -> None:
        """Check the invariants of the reliable connections and of the member list.

        Raises:
            Bug: An invariant does not hold.
        """
        self.link.check()
        self._member_list.check()
