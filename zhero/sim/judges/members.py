"""Checks the membership protocol by comparing what each node believes with what actually happened.

These invariants are checked after every step:

- A node that learns that it is suspected announces that it is alive.
- A node does not declare a peer dead while it receives the peer's heartbeats, and never declares a live process refused
  or replaced.
- A node suspects a silent peer, or declares it dead, only if a fault affected the peer or the route to it.
- A node's gossip about an incarnation never regresses: the counter does not decrease, and "dead" and "left" are final.
- A sequence number always carries the same message, and a request to another member gets one reply.
- A node does not return to an owner of an earlier term while the later owner is a member, unless the former announces a
  takeover.

`find_disagreement` and `MembershipChecker.find_unused_capacity` detect states that must disappear once all faults are
healed.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from ...core.limits import PROFILES
from ...core.membership.roster import heartbeat_scale
from ...core.schema.effects import Connect, Disconnect, Emit, Send, SendToEndpoint
from ...core.schema.facts import (
    DeathCause,
    IdentityTaken,
    Joined,
    MembershipConfirmed,
    OwnerChanged,
    PeerDied,
    PeerLagging,
    PeerLeft,
    PeerMisbehaved,
    PeerSuspected,
    ProcessPaused,
    Rejoined,
    SuspicionCleared,
)
from ...core.schema.gossip import Heartbeat, IndirectPong, IndirectProbeResult, MemberUpdates, SyncMembers
from ...core.schema.messages import Frame, Message, ReturnJobs, RunsFinished, ShardMoved, WindowUpdate
from ...core.schema.requests import PeerRequest, PeerResponse
from ...core.schema.values import Incarnation, MemberState, MemberUpdate, NodeId
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step, text
from ..surroundings.network import Network

_HEALTH_MAX = 8
"""The maximum factor by which a node extends its timeouts when it suspects that it is unhealthy itself."""
_RARE_LOSSES_COUNT = 2
"""The number of broken connections between two addresses that explains missing heartbeats."""
_LOOKS_EVERY = 200
_Process = tuple[NodeId, int]
_GONE = (MemberState.DEAD, MemberState.LEFT)


@dataclass(slots=True)
class _View:
    """The membership messages that one process has received and sent. Timestamps are on the process's own clock.

    Attributes:
        known: The incarnations to which the process has a connection.
        heartbeat_at_us: The arrival time of the last heartbeat from each incarnation.
        sent_gossip: The last update sent, keyed by recipient and subject.
        incarnations: The latest incarnation reported as live, keyed by recipient and node id.
        owner: The owner of the delayed shard and its term, as this process believes.
        incarnation: The process's own incarnation.
        count: The highest refutation counter that the process has sent for its own incarnation.
    """

    known: dict[Incarnation, None] = field(default_factory=dict[Incarnation, None])
    heard_us: dict[Incarnation, int] = field(default_factory=dict[Incarnation, int])
    said: dict[tuple[Incarnation, Incarnation], MemberUpdate] = field(
        default_factory=dict[tuple[Incarnation, Incarnation], MemberUpdate]
    )
    lives: dict[tuple[Incarnation, NodeId], Incarnation] = field(
        default_factory=dict[tuple[Incarnation, NodeId], Incarnation]
    )
    owner: tuple[Incarnation, int] | None = None
    life: Incarnation | None = None
    count: int = 0
    steps_count: int = 0


@dataclass(slots=True)
class _Stream:
    """All sequenced messages from one incarnation to another, in order."""

    messages: list[Message] = field(default_factory=list[Message])


class Members:
    """A checker that verifies each node's beliefs about its peers, and the message streams between them."""

    def __init__(self, scene: Scene, network: Network, seen: Counter[str]) -> None:
        self.processes: list[Node] = []
        self._by_id: dict[NodeId, list[Node]] = {}
        self._scene = scene
        self._profile = PROFILES[scene.profile]
        self._network = network
        self._seen = seen
        self._doubled: dict[NodeId, None] = {}  # node ids that two processes have had at the same time
        self._views: dict[Node, _View] = {}
        self._streams: dict[tuple[Incarnation, Incarnation], _Stream] = {}
        self._asks: dict[tuple[_Process, _Process], dict[int, None]] = {}  # references of requests without a reply

    def register(self, node: Node) -> None:
        """Start tracking a new process."""
        self.processes.append(node)
        if any(not other.is_over for other in self._by_id.get(node.life.node, ())):
            self._doubled[node.life.node] = None
        self._by_id.setdefault(node.life.node, []).append(node)
        self._views[node] = _View()

    def after(self, node: Node, step: Step) -> None:
        """Check the membership events and messages of one step.

        Raises:
            InvariantViolation: The node holds an unjustified belief, or sends an inconsistent message.
        """
        view = self._views[node]
        if view.life != node.life:
            view.life, view.count = node.life, 0
        if step.what == "heartbeat":
            view.heard_us[step.given.sender] = step.own_us
            beat: Heartbeat = step.given.messages[0]
            self._seen["heartbeat from an unknown node"] += step.given.sender not in view.known
            self._seen["heartbeat from a blocked loop"] += beat.age_ms > self._profile.lag_ms
        elif step.what == "receive":
            self._on_heard(node, view, step)
        for effect in step.effects:
            if isinstance(effect, Emit):
                self._on_fact(node, view, step, effect.event)
            elif isinstance(effect, Send):
                self._on_frame(view, effect.frame, effect.to)
            elif isinstance(effect, SendToEndpoint):
                self._seen["join request"] += 1
            elif isinstance(effect, Connect):
                view.known[effect.member.incarnation] = None
            elif isinstance(effect, Disconnect):
                view.known.pop(effect.incarnation, None)
        view.steps_count += 1
        if view.steps_count % _LOOKS_EVERY == 0:
            self._check_bounds(node, step)

    def _on_heard(self, node: Node, view: _View, step: Step) -> None:
        """Check that a node immediately refutes a suspicion about itself that it receives from a member."""
        frame: Frame = step.given
        if frame.to is not None and frame.to.node != node.life.node:
            self._seen["stale frame"] += 1
        if frame.to != node.life or frame.sender not in view.known or node.notes.left:
            return
        suspected = [
            told
            for message in frame.messages
            if isinstance(message, MemberUpdates)
            for told in message.updates
            if told.member.incarnation == node.life
            and told.state is MemberState.SUSPECT
            and told.refute_count >= view.count
        ]
        if not suspected:
            return
        sent = [effect.frame.messages for effect in step.effects if isinstance(effect, Send)]
        said = [
            told for said in sent for message in said if isinstance(message, MemberUpdates) for told in message.updates
        ]
        own = [
            told.refute_count
            for told in said
            if told.member.incarnation == node.life and told.state is MemberState.ALIVE
        ]
        if max(own, default=-1) <= suspected[0].refute_count:
            raise BrokenPromise(f"{node.place} did not refute a suspicion about itself", text(node.life))

    # --- beliefs ------------------------------------------------------------------------------------------------------

    def _on_fact(self, node: Node, view: _View, step: Step, fact: object) -> None:
        seen = self._seen
        if isinstance(fact, PeerDied):
            seen[f"died: {fact.cause.value}"] += 1
            self._on_death(node, view, step, fact)
        elif isinstance(fact, PeerSuspected):
            seen["suspected"] += 1
            if step.what != "receive":  # a suspicion received by gossip was checked on the node that raised it
                self._on_suspicion(node, step, fact)
        elif isinstance(fact, PeerLagging):
            seen["lagging" if fact.lagging else "no longer lagging"] += 1
        elif isinstance(fact, PeerMisbehaved):
            if any(process.life == fact.peer for process in self.processes):
                raise BrokenPromise(
                    f"{node.place} reports misbehavior by a genuine member: {fact.detail}", text(fact.peer)
                )
        elif isinstance(fact, OwnerChanged):
            self._on_owner(node, view, step, fact)
        else:
            for kind, what in _COUNTED:
                seen[what] += isinstance(fact, kind)

    def _on_death(self, node: Node, view: _View, step: Step, fact: PeerDied) -> None:
        life = fact.member.incarnation
        subject = self._living(life)
        if subject is None:
            return
        if fact.cause is DeathCause.REFUSED or (fact.cause is DeathCause.REPLACED and life.node not in self._doubled):
            raise BrokenPromise(
                f"{node.place} declared {subject.place} dead ({fact.cause.value}), but it is alive", text(life)
            )
        if fact.cause is DeathCause.REPLACED:
            return  # one of two processes with the same id must go, and peers may pick either
        heard_us = view.heard_us.get(life)
        silent_us = None if heard_us is None else step.own_us - heard_us
        silence_us = 1000 * self._profile.silence_ms * node.engine.heartbeat_ms // self._profile.heartbeat_ms
        if silent_us is not None and silent_us <= silence_us:
            raise BrokenPromise(
                f"{node.place} declared {subject.place} dead despite a heartbeat {silent_us // 1000} ms ago", text(life)
            )
        if fact.cause is DeathCause.SILENT:
            span_ms = self._doubt_span_ms() + self._death_span_ms(len(self.processes))
            if not self._is_explained(node, subject, step.at_us - span_ms * 1000):
                raise BrokenPromise(f"{node.place} declared {subject.place} dead without any fault", text(life))

    def _on_suspicion(self, node: Node, step: Step, fact: PeerSuspected) -> None:
        subject = self._living(fact.member.incarnation)
        bad_weather = self._scene.weather.slow_us > 300_000
        if subject is None or bad_weather:
            return
        if not self._is_explained(node, subject, step.at_us - self._doubt_span_ms() * 1000):
            raise BrokenPromise(f"{node.place} suspects {subject.place} without any fault", text(subject.life))

    def _on_owner(self, node: Node, view: _View, step: Step, fact: OwnerChanged) -> None:
        before, view.owner = view.owner, (fact.owner.incarnation, fact.epoch)
        # A node that is the owner itself reports its own term until it steps down.
        if before is None or before[1] <= fact.epoch or fact.is_self:
            return
        messages: list[Message] = step.given.reliable if step.what == "receive" else []
        taken_over = {(it.shard_id.primary, it.shard_id.term) for it in messages if isinstance(it, ShardMoved)}
        believed = {it.member.incarnation for it in node.engine.members(step.now_ms) if it.state not in _GONE}
        if before[0] in believed and before not in taken_over:
            why = f"{node.place} switched from the owner of term {before[1]} back to the owner of term {fact.epoch}"
            raise BrokenPromise(f"P6: {why}", text(fact.owner.incarnation))

    def _doubt_span_ms(self) -> int:
        """Return how long after its end a fault can still cause a suspicion."""
        silence_ms = self._profile.silence_ms * heartbeat_scale(len(self.processes))
        return _HEALTH_MAX * (silence_ms + 2 * self._profile.ping_ms)

    def _death_span_ms(self, nodes_count: int) -> int:
        most = self._profile.suspicion_max * self._profile.suspicion_ms
        return round(most * max(1.0, math.log10(nodes_count)))

    def _living(self, life: Incarnation) -> Node | None:
        """Return the running process with this incarnation, or None if there is none."""
        for process in self._by_id.get(life.node, ()):
            if process.life == life and not process.is_over:
                return process
        return None

    def _is_explained(self, node: Node, subject: Node, since_us: int) -> bool:
        """Return whether a fault since `since_us` explains why `node` received nothing from `subject`."""
        if subject.is_over or subject.loop.stands_still:
            return True
        if subject.loop.troubled_us >= since_us or node.began_us >= since_us:
            return True
        ways, here, there = self._network.ways, node.place, subject.place
        if max(ways.last_cut_us(here, there), ways.last_cut_us(there, here)) >= since_us:
            return True
        losses = self._network.losses.get((min(here, there), max(here, there)), [])
        return sum(at_us >= since_us for at_us in losses) >= _RARE_LOSSES_COUNT

    def _check_bounds(self, node: Node, step: Step) -> None:
        lives = sum(1 + process.life.rejoin_count for process in self.processes)
        known = len(node.engine.members(step.now_ms))
        if known > lives:
            raise BrokenPromise(f"{node.place} knows {known} members, but only {lives} incarnations have existed")

    def unused_room(self, living: Iterable[Node], *, idle: bool = False) -> str:
        """Describe a member that has slots but advertises no capacity to a peer, or return an empty string.

        Args:
            idle: Consider only members that have a free slot now.
        """
        nodes = list(living)
        for node, home in itertools.permutations(nodes, 2):
            stream = self._streams.get((node.life, home.life))
            said = reversed(stream.messages) if stream is not None else ()
            window = next((it.window for it in said if isinstance(it, (ReturnJobs, WindowUpdate, RunsFinished))), None)
            if window == 0 and node.notes.capacity and not (idle and node.executor.is_full):
                return f"{node.place} has slots but advertises no capacity to {home.place}"
        return ""

    # --- outgoing messages --------------------------------------------------------------------------------------------

    def _on_frame(self, view: _View, frame: Frame, to: Incarnation) -> None:
        for message in frame.messages:
            if isinstance(message, (MemberUpdates, SyncMembers)):
                for told in message.updates:
                    # the subject of a rumor may be sent what other nodes claim about it
                    if told.member.incarnation.node != to.node:
                        self._check_said(view, told, to)
            elif isinstance(message, IndirectPong):
                self._seen["indirect ping"] += 1
            elif isinstance(message, IndirectProbeResult):
                self._seen["indirect probe"] += 1
            self._seen["member lists compared"] += isinstance(message, SyncMembers) and message.wants_reply
        if frame.reliable:
            self._on_numbered(frame, to)

    def _check_said(self, view: _View, told: MemberUpdate, to: Incarnation) -> None:
        life = told.member.incarnation
        if life == view.life:
            view.count = max(view.count, told.refute_count)
        before, latest = view.said.get((to, life)), view.lives.get((to, life.node))
        view.said[to, life] = told
        if before is not None and told.refute_count < before.refute_count:
            raise BrokenPromise(f"a gossip counter decreased: {text(before)}, then {text(told)}", text(life))
        if told.state in _GONE:
            return
        if before is not None and before.state in _GONE:
            raise BrokenPromise(
                f"a departed incarnation is reported as live: {text(before)}, then {text(told)}", text(life)
            )
        if latest is not None and life < latest and life.node not in self._doubled:
            raise BrokenPromise(
                f"an earlier incarnation is reported as live: {text(told)} after {text(latest)}", text(life)
            )
        view.lives[to, life.node] = life

    def _on_numbered(self, frame: Frame, to: Incarnation) -> None:
        stream = self._streams.setdefault((frame.sender, to), _Stream())
        start = frame.first_sequence - 1
        if not 0 <= start <= len(stream.messages):
            raise BrokenPromise(
                f"sequence number {frame.first_sequence} was sent after {len(stream.messages)}", text(frame.sender)
            )
        known = stream.messages[start : start + len(frame.reliable)]
        if known != frame.reliable[: len(known)]:
            raise BrokenPromise(
                f"sequence numbers from {frame.first_sequence} were reused for other messages", text(to)
            )
        self._seen["sequenced message resent"] += len(known) > 0
        for message in frame.reliable[len(known) :]:
            stream.messages.append(message)
            if isinstance(message, PeerRequest):
                self._asks.setdefault((_process(frame.sender), _process(to)), {})[message.ref] = None
            elif isinstance(message, PeerResponse) and not message.more:
                self._on_answered(frame.sender, to, message)

    def _on_answered(self, sender: Incarnation, to: Incarnation, message: PeerResponse) -> None:
        """Check that a reply matches a pending request. Either node may have rejoined since the request."""
        asked = self._asks.get((_process(to), _process(sender)), {})
        if message.ref not in asked:
            raise BrokenPromise(f"reply to request {message.ref}, which is unknown or already answered", text(sender))
        del asked[message.ref]


def _process(life: Incarnation) -> _Process:
    """Return a key for the process behind an incarnation. A restarted process reuses request numbers."""
    return life.node, life.boot


_COUNTED: tuple[tuple[type[object], str], ...] = (
    (SuspicionCleared, "refuted"),
    (PeerLeft, "leave message received"),
    (Joined, "joined"),
    (ProcessPaused, "unconfirmed after a pause"),
    (MembershipConfirmed, "confirmed"),
    (Rejoined, "rejoined"),
    (IdentityTaken, "identity taken"),
)


def disagreement(nodes: Iterable[Node]) -> str:
    """Describe the first point on which the live nodes disagree, or return an empty string."""
    living = list(nodes)
    if not living:
        return ""  # all have left
    owners = [node for node in living if node.engine.shards.delayed is not None]
    if len(owners) != 1:
        return f"there are {len(owners)} owners: {', '.join(node.place for node in owners)}"
    truth = {node.life: node.place for node in living}
    numbers: dict[Incarnation, int] = {}
    tasks: dict[Incarnation, list[str]] = {}
    for node in living:
        if not node.engine.has_joined:
            return f"{node.place} has not joined"
        if node.notes.doubtful:
            return f"{node.place} has not confirmed that it is still a member"
        believed = {status.member.incarnation: status for status in node.engine.members(node.clock.ms())}
        for life, place in truth.items():
            if life not in believed:
                return f"{node.place} does not know {place} {text(life)}"
        for life, status in believed.items():
            if status.owner is not (life == owners[0].life):
                return f"{node.place} is wrong about {status.member.name}: owner={status.owner}"
            if life not in truth:
                return f"{node.place} still lists {status.member.name} {text(life)}, which has exited"
            if status.state is not MemberState.ALIVE:
                return f"{node.place} believes that {truth[life]} {text(life)} is {status.state.value}"
            if status.lagging:
                return f"{node.place} believes that {truth[life]} {text(life)} is lagging"
            if tasks.setdefault(life, status.tasks) != status.tasks:
                return f"{node.place} disagrees with another node about the tasks of {truth[life]} {text(life)}"
            if status.join_number < 1 or numbers.setdefault(life, status.join_number) != status.join_number:
                return f"{truth[life]} {text(life)} has join number {status.join_number} on {node.place}, not {numbers[life]}"
    return ""
