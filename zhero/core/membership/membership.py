"""The entry point of the membership layer: it connects the components and filters incoming frames.

A frame that is addressed to another incarnation is dropped. For other frames the sender decides what happens:

- From a member, the frame counts as a sign that it is alive, and its ack and reliable messages go through the link.
- From a departed incarnation, only updates about this node are applied. A dead sender is notified that it is dead.
- From any other sender, only client requests, join requests, identity conflicts and updates about this node are
  accepted.

Messages that are not about membership are returned to the engine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice
from random import Random
from typing import Any

from ..limits import TASKS_MAX_COUNT, Limits, Profile
from ..schema.effects import Outbox
from ..schema.facts import IdentityTaken, PeerMisbehaved
from ..schema.gossip import (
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
from ..schema.messages import Frame, Message
from ..schema.requests import AbandonRequest, ClientRequest, Hello, MemberStatus
from ..schema.validation import is_valid_heartbeat, is_valid_member, is_valid_pause, is_valid_spec, misbehavior_event
from ..schema.values import Incarnation, MemberState, MemberUpdate, ProbeResult, earliest
from .detector import FailureDetector
from .joining import Joining
from .link import Link
from .majority import Majority
from .responsiveness import Responsiveness
from .roster import Roster, Row, hash_of
from .swim import Swim

OF_CLIENTS = (ClientRequest, AbandonRequest, Hello)
DRIFTS_APART_MS = 50
"""The shortest time in which the clocks of two members can drift 1 ms apart, if each is wrong by at most 1 %."""
ASK_TASKS_MS = 2_000
"""Minimum time between receiving a task table and requesting it again. Heartbeats in transit may have an old hash."""
ASK_AGAIN_MS = 10_000
"""Time after which an unanswered request for a task table is repeated. The reply can be slow."""


class Membership:
    """Keeps this node's member list up to date, and handles all membership messages.

    Args:
        on_joined: Called when this node has become a member.
        on_rejoined: Called with the previous incarnation when this node has rejoined as a new one.
        on_tasks_changed: Called when another member's task table has changed.
        count_assigned: Returns the number of jobs that are assigned to this node.
    """

    def __init__(
        self,
        roster: Roster,
        profile: Profile,
        outbox: Outbox,
        rng: Random,
        now_ms: int,
        on_joined: Callable[[int], None],
        on_reborn: Callable[[Incarnation, int], None],
        on_tasks_changed: Callable[[int], None],
        busy: Callable[[], int],
        limits: Limits,
    ) -> None:
        self._busy = busy
        self._roster = roster
        self._outbox = outbox
        self._agenda = outbox.pending_work
        self._on_reborn = on_reborn
        self._on_tasks_changed = on_tasks_changed
        self.link = Link(roster.mine.life, profile, outbox)
        self.majority = Majority(roster, profile, limits, outbox)
        self._swim = Swim(roster, self.link, self.majority, profile, outbox, self._be_reborn)
        self._detector = FailureDetector(roster, self._swim, profile, outbox, rng, now_ms)
        self._responsiveness = Responsiveness(roster, self.link, profile, outbox)
        self._joining = Joining(
            roster, self._swim, self._detector, profile, outbox, rng, on_joined, limits.solo_after_ms
        )
        self._ask_tasks_at_ms: dict[Incarnation, int] = {}
        self._farewells: list[tuple[Incarnation, MemberUpdates]] = []
        self._hear: dict[type[Any], Callable[[Incarnation, Any, int], None]] = {
            Ping: self._detector.on_ping,
            Pong: self._on_pong,
            IndirectPing: self._detector.on_ping_for,
            IndirectPong: self._detector.on_pong_for,
            IndirectProbe: self._detector.on_probe_for,
            IndirectProbeResult: self._detector.on_probed_for,
            MemberUpdates: self._swim.on_rumours,
            SyncMembers: self._joining.on_sync,
            Heartbeat: self._on_beat,
            GetTaskTable: self._on_ask_tasks,
            TaskTable: self._on_tasks,
            IdentityInUse: self._on_identity_in_use,
        }
        self._gossip = frozenset(self._hear)

    # --- input ----------------------------------------------------------------------------------------------------

    def start(self, seeds: Sequence[str], has_elder: bool, now_ms: int) -> None:
        """Start looking for other members. See `Joining.start`."""
        self._joining.start(seeds, has_elder, now_ms)

    def on_seeds(self, seeds: Sequence[str], now_ms: int) -> None:
        self._joining.on_seeds(seeds, now_ms)

    def notice(self, now_ms: int) -> int:
        """Return for how many milliseconds the process was paused, and update the lease. Call this before any input."""
        late_ms = self._detector.notice(now_ms)
        if self.majority.is_on:
            self.majority.notice(now_ms)
        return late_ms

    def on_lost(self, life: Incarnation, now_ms: int) -> None:
        self._detector.on_lost(life, now_ms)

    def on_probed(self, life: Incarnation, found: ProbeResult, now_ms: int) -> None:
        self._detector.on_probed(life, found, now_ms)

    def receive(self, frame: Frame, now_ms: int) -> list[Message]:
        """Handle the membership messages in a frame.

        Returns:
            The remaining messages, which come from a member or a client.
        """
        sender, me = frame.sender, self._roster.mine.life
        if frame.to is not None and frame.to != me:
            return []  # for another process or an old incarnation; our heartbeats correct the sender
        row = self._roster.rows.get(sender)
        if row is self._roster.mine:
            return []
        if row is not None:
            if frame.to is None and not frame.reliable and len(frame.messages) == 1:
                (beat,) = frame.messages
                if type(beat) is Heartbeat:  # fast path: an idle node receives little else
                    self._hear_beat(row, beat, now_ms)
                    return []
            return self._receive_from(row, frame, now_ms)
        gone = self._roster.gone.get(sender)
        if gone is None and all(isinstance(it, OF_CLIENTS) for it in frame.messages):
            return frame.messages
        self._agenda.cluster = True
        if gone is not None:
            self._hear_about_me(frame, now_ms)  # both nodes may have declared each other dead
            self._joining.on_ghost(gone, now_ms)
            return []
        return self._receive_from_stranger(frame, now_ms)

    def _receive_from(self, row: Row, frame: Frame, now_ms: int) -> list[Message]:
        messages = frame.messages + self.link.receive(frame, now_ms)
        if self._swim.contested or not self._gossip.isdisjoint(map(type, messages)):
            return self._hear_gossip(row, messages, now_ms)
        self._detector.heard(row, now_ms)
        return messages

    def _hear_gossip(self, row: Row, messages: list[Message], now_ms: int) -> list[Message]:
        """Handle the membership messages from a member, and return its other messages."""
        self._agenda.cluster = True
        rest: list[Message] = []
        for message in messages:
            hear = self._hear.get(type(message))
            if hear is None:
                rest.append(message)
            elif isinstance(message, MemberUpdates) and any(
                told.member.incarnation == row.life and told.state is MemberState.LEFT for told in message.updates
            ):
                self._farewells.append((row.life, message))  # handled after the sender's other messages
            elif row.life in self._roster:  # an earlier message may have removed it
                try:
                    hear(row.life, message, now_ms)
                except Exception as error:  # a bad message must not stop this node
                    self._outbox.emit(misbehavior_event(row.life, message, error))
        if row.life in self._roster:
            self._detector.heard(row, now_ms)
        contested, self._swim.contested = self._swim.contested, []
        for life in contested:
            self._detector.on_lost(life, now_ms)
        return rest

    def _receive_from_stranger(self, frame: Frame, now_ms: int) -> list[Message]:
        rest: list[Message] = []
        for place, message in enumerate(frame.messages, 1):
            if isinstance(message, OF_CLIENTS):
                rest.append(message)
            elif isinstance(message, SyncMembers):
                self._joining.on_sync(frame.sender, message, now_ms)
                row = self._roster.get(frame.sender)
                if row is not None:  # the sender has just been admitted
                    return rest + self._receive_from(row, replace(frame, messages=frame.messages[place:]), now_ms)
            elif isinstance(message, IdentityInUse):
                self._on_identity_in_use(frame.sender, message, now_ms)
            elif type(message) not in self._hear:
                self._outbox.emit(PeerMisbehaved(frame.sender, f"sent a {type(message).__name__}"))
        self._hear_about_me(frame, now_ms)
        return rest

    def _hear_about_me(self, frame: Frame, now_ms: int) -> None:
        """Apply the updates about this node from a sender that is not a member, and ignore all its other updates."""
        for message in frame.messages:
            if isinstance(message, MemberUpdates):
                about_me = [told for told in message.updates if told.member.incarnation == self._roster.mine.life]
                self._swim.hear(frame.sender, about_me, now_ms)
                self._answer_stranger(frame.sender, message, about_me)

    def _answer_stranger(self, sender: Incarnation, message: MemberUpdates, about_me: list[MemberUpdate]) -> None:
        """Introduce this node to an unknown member that suspects it, so that the suspicion can be refuted."""
        its = next(
            (told for told in message.updates if told.member.incarnation == sender and is_valid_member(told.member)),
            None,
        )
        suspected = any(told.state is MemberState.SUSPECT for told in about_me)
        if its is not None and suspected and sender not in self._roster.gone:
            self._joining.meet(its.member)

    @property
    def has_farewells(self) -> bool:
        return bool(self._farewells)

    def hear_farewells(self, now_ms: int) -> None:
        """Remove the members whose leave messages were deferred until their other messages had been handled."""
        farewells, self._farewells = self._farewells, []
        for sender, message in farewells:
            self._swim.on_rumours(sender, message, now_ms)

    # --- heartbeats and task tables -----------------------------------------------------------------------------------

    @property
    def beat_ms(self) -> int:
        """The interval between two heartbeats at the current cluster size."""
        return self._swim.beat_ms

    def beat(self, now_ms: int, slots: int, full: int) -> Frame:
        """Return the heartbeat to publish. The heartbeat thread fills in the sequence number and the loop lag."""
        mine = self._roster.mine
        beat = Heartbeat(
            0, mine.joined, self._roster.view, mine.tasks, slots, self._busy(), 0, at_ms=now_ms, full_percent=full
        )
        beat.protocol = PROTOCOL
        return Frame(mine.life, None, [beat])

    def _on_beat(self, sender: Incarnation, beat: Heartbeat, now_ms: int) -> None:
        row = self._roster.get(sender)
        assert row is not None
        self._hear_beat(row, beat, now_ms)

    def _hear_beat(self, row: Row, beat: Heartbeat, now_ms: int) -> None:
        if not is_valid_heartbeat(beat):
            self._outbox.emit(PeerMisbehaved(row.life, "sent a heartbeat with invalid numbers"))
            return
        row.protocol = beat.protocol
        self._detector.on_beat(row, beat, now_ms)
        self._responsiveness.on_heartbeat(row, self.beat_ms)
        if beat.at_ms:
            behind_ms = now_ms - beat.at_ms
            # The smallest offset is the most accurate, because it includes the least transit time. Let the estimate
            # rise slowly to follow clock drift.
            creep_ms = 1 + self.beat_ms // DRIFTS_APART_MS
            row.behind_ms = behind_ms if row.behind_ms is None else min(behind_ms, row.behind_ms + creep_ms)
        self._detector.heard(row, now_ms)
        self._joining.on_view(row, now_ms)
        if beat.join_number != row.joined and beat.join_number:
            self._roster.number(row, row.count, beat.join_number)
            self._agenda.cluster = True
        if beat.tasks_hash != row.tasks:
            self._look_up_tasks(row, beat.tasks_hash, now_ms)

    def _look_up_tasks(self, row: Row, tasks: int, now_ms: int) -> None:
        """Copy a member's task table from another member with the same hash, or else request it."""
        alike = next((other for other in self._roster if other.tasks == tasks), None)
        if alike is not None:
            row.specs, row.tasks = dict(alike.specs), tasks
            self._agenda.cluster = True
            self._on_tasks_changed(now_ms)
            return
        # In a small cluster, members send their table to a new member without being asked, so wait for that first.
        first_ms = now_ms if self._roster.is_crowd else now_ms + ASK_TASKS_MS
        if now_ms >= self._ask_tasks_at_ms.setdefault(row.life, first_ms):
            self._ask_tasks_at_ms[row.life] = now_ms + ASK_AGAIN_MS
            self._outbox.send_reliable(row.life, GetTaskTable())

    def _on_ask_tasks(self, sender: Incarnation, message: GetTaskTable, now_ms: int) -> None:
        self.show_tasks(sender)

    def show_tasks(self, to: Incarnation) -> None:
        """Send this node's task table and all pauses to a member."""
        mine = self._roster.mine
        specs = list(mine.specs.values())
        pauses = self._roster.pauses.known
        self._outbox.send_reliable(
            to, TaskTable(specs, mine.slots, mine.tasks, pauses), 100 * (len(specs) + len(pauses))
        )

    def _on_tasks(self, sender: Incarnation, message: TaskTable, now_ms: int) -> None:
        row = self._roster.get(sender)
        assert row is not None
        self._ask_tasks_at_ms[sender] = now_ms + ASK_TASKS_MS
        told = {spec.name: spec for spec in message.specs}
        row.specs = {name: spec for name, spec in islice(told.items(), TASKS_MAX_COUNT) if is_valid_spec(spec)}
        if len(row.specs) < len(told):
            self._outbox.emit(PeerMisbehaved(sender, f"sent {len(told) - len(row.specs)} invalid task definitions"))
        row.tasks = message.hash or hash_of(told)  # must match its heartbeats, or we would keep requesting the table
        if not message.hash:  # only the first release omits the hash; its first heartbeat confirms this later
            row.protocol = 0
        elif row.protocol is None:  # at least this; the first heartbeat gives the exact number
            row.protocol = 1
        if not row.beats_count:  # a new member can be given jobs before its first heartbeat
            row.slots = message.slots
        self._roster.pauses.learn(filter(is_valid_pause, message.pauses), now_ms)
        self._on_tasks_changed(now_ms)

    def _on_pong(self, sender: Incarnation, message: Pong, now_ms: int) -> None:
        self._detector.on_pong(sender, message, now_ms)
        self.majority.on_vouched(sender, message.ref, now_ms)

    def _on_identity_in_use(self, sender: Incarnation, message: IdentityInUse, now_ms: int) -> None:
        if message.member.incarnation.node == self._roster.mine.life.node and is_valid_member(message.member):
            self._outbox.emit(IdentityTaken(message.member))

    # --- this node's membership ---------------------------------------------------------------------------------------

    @property
    def is_member(self) -> bool:
        """Whether this node has joined a cluster or started one."""
        return self._joining.is_member

    @property
    def is_doubtful(self) -> bool:
        """Whether this node may have been declared dead during a pause, or has no quorum lease."""
        return self._detector.is_doubtful or not self.majority.holds

    def _be_reborn(self, before: Incarnation, now_ms: int) -> None:
        self._detector.be_reborn(now_ms)
        self._joining.be_reborn(now_ms)
        self.majority.be_reborn()
        self._ask_tasks_at_ms.clear()
        self._on_reborn(before, now_ms)

    def leave(self) -> None:
        """Send the leave message to every node that may count this one as a member."""
        self._swim.leave()
        self._joining.withdraw()

    def statuses(self, owner: Incarnation | None, degraded: int, now_ms: int) -> list[MemberStatus]:
        """Return the status of each member, in the order of joining."""
        rows = sorted(self._roster, key=lambda row: (row.joined or 1 << 62, row.life))
        return [self._status(row, owner, degraded, now_ms) for row in rows]

    def _status(self, row: Row, owner: Incarnation | None, degraded: int, now_ms: int) -> MemberStatus:
        mine = row is self._roster.mine
        return MemberStatus(
            member=row.member,
            owner=row.life == owner,
            slots=row.slots,
            busy=self._busy() if mine else row.busy,
            tasks=sorted(row.specs),
            state=row.standing,
            join_number=row.joined,
            lagging=row.lagging,
            silent_ms=0 if mine else max(0, now_ms - row.heard_at_ms),
            is_self=mine,
            degraded=degraded if mine else 0,
            fenced=mine and not self.majority.holds,
        )

    # --- time -----------------------------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        self._detector.tick(now_ms)
        self._swim.tick(now_ms)
        self._joining.tick(now_ms)
        self.majority.tick(now_ms)

    def settle(self, now_ms: int) -> None:
        """Update the lease and drop the state of departed members. Call this after any change."""
        self.majority.notice(now_ms)
        self._detector.settle()
        self._joining.settle()
        self._responsiveness.forget_departed()
        if len(self._ask_tasks_at_ms) > len(self._roster.others):
            for life in [life for life in self._ask_tasks_at_ms if life not in self._roster]:
                del self._ask_tasks_at_ms[life]

    def deadline_ms(self) -> int | None:
        return earliest(
            self._detector.deadline_ms(),
            self._swim.deadline_ms(),
            self._joining.deadline_ms(),
            self.majority.deadline_ms(),
            self.link.deadline_ms(),
        )

    def check(self) -> None:
        """Check the invariants of the link and the member list.

        Raises:
            Bug: An invariant does not hold.
        """
        self.link.check()
        self._roster.check()
