"""Checks the membership protocol by comparing each node's member list with what actually happened.

These invariants are checked after every simulation step:

- A node that learns that it is suspected to be dead announces that it is alive.
- A node does not declare a peer dead while it receives the peer's heartbeats.
- A node never declares a live process dead because of a refused connection, or because of a newer process with the same
  node id.
- A node suspects a silent peer, or declares it dead, only if a fault affected the peer or the network path to it.
- A suspicion ends within its longest timeout, unless the node stalls or runs in majority mode.
- In a node's gossip about one incarnation, `refute_count` never decreases, and the states "dead" and "left" are final.
- A sequence number always carries the same message, and a request to another member gets one reply.
- A node does not replace the owner by an owner from an earlier election term.
  This rule no longer applies once the newer owner is not a member, or a takeover has been announced.

`find_disagreement` and `MembershipChecker.find_unused_capacity` detect states that must disappear once all faults have
ended.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from zhero._core.membership.member_list import heartbeat_scale
from zhero._model.schema.effects import Connect, Disconnect, Emit, Send, SendToEndpoint
from zhero._model.schema.events import (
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
from zhero._model.schema.gossip import Heartbeat, IndirectPong, IndirectProbeResult, MemberUpdates, SyncMembers
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import PROFILES
from zhero._model.schema.members import Incarnation, MemberState, MemberUpdate
from zhero._model.schema.messages import Frame, Message, Relayed, ReturnJobs, RunsFinished, ShardMoved, WindowUpdate
from zhero._model.schema.requests import PeerRequest, PeerResponse

from ..environment.network import SimNetwork
from ..processes.node import SimNode
from ..scenario import Scenario
from ..trace import InvariantViolation, TraceStep, format_value

_HEALTH_MAX = 8
"""The maximum factor by which a node lengthens its failure detection timeouts while the node itself is unhealthy."""
_BROKEN_CONNECTIONS_MIN_COUNT = 2
"""How many times the connection between two nodes must break before missing heartbeats count as explained."""
_CHECK_EVERY = 200
_ProcessKey = tuple[NodeId, int]
_DEPARTED = (MemberState.DEAD, MemberState.LEFT)


@dataclass(slots=True)
class _MemberObservations:
    """The membership messages that one process has received and sent. Timestamps are on the process's own clock.

    Attributes:
        known: The incarnations to which the process has a connection.
        heartbeat_at_us: The arrival time of the last heartbeat from each incarnation.
        suspected_until_us: The time by which the suspicion of each suspected member must have ended.
        sent_gossip: The last membership update that the process sent, keyed by (recipient, described member).
        incarnations: The latest incarnation that the process reported as live, keyed by (recipient, node id).
        owner: The node that this process considers the owner of the delayed shard, and that node's election term.
        incarnation: The process's own incarnation.
        count: The highest `refute_count` that the process has sent about itself, to show that it is alive.
    """

    known: dict[Incarnation, None] = field(default_factory=dict[Incarnation, None])
    heartbeat_at_us: dict[Incarnation, int] = field(default_factory=dict[Incarnation, int])
    suspected_until_us: dict[Incarnation, int] = field(default_factory=dict[Incarnation, int])
    sent_gossip: dict[tuple[Incarnation, Incarnation], MemberUpdate] = field(
        default_factory=dict[tuple[Incarnation, Incarnation], MemberUpdate]
    )
    incarnations: dict[tuple[Incarnation, NodeId], Incarnation] = field(
        default_factory=dict[tuple[Incarnation, NodeId], Incarnation]
    )
    owner: tuple[Incarnation, int] | None = None
    incarnation: Incarnation | None = None
    count: int = 0
    steps_count: int = 0
    stepped_at_us: int = 0


@dataclass(slots=True)
class _MessageStream:
    """All messages that one member has sent reliably to one other member, sorted by sequence number."""

    messages: list[Message] = field(default_factory=list[Message])


class MembershipChecker:
    """A checker that verifies what each node believes about its peers, and the reliable messages between nodes."""

    def __init__(self, scenario: Scenario, network: SimNetwork, coverage: Counter[str], *, is_majority: bool) -> None:
        self.processes: list[SimNode] = []
        self._by_id: dict[NodeId, list[SimNode]] = {}
        self._scenario = scenario
        self._profile = PROFILES[scenario.profile]
        self._network = network
        self._is_majority = is_majority
        self._coverage = coverage
        self._duplicated_ids: dict[NodeId, None] = {}  # node ids that two processes have had at the same time
        self._views: dict[SimNode, _MemberObservations] = {}
        self._streams: dict[tuple[Incarnation, Incarnation], _MessageStream] = {}
        # References of requests without a reply.
        self._pending_requests: dict[tuple[_ProcessKey, _ProcessKey], dict[int, None]] = {}

    def register(self, node: SimNode) -> None:
        """Start tracking a new process."""
        self.processes.append(node)
        if any(not other.has_exited for other in self._by_id.get(node.incarnation.node, ())):
            self._duplicated_ids[node.incarnation.node] = None
        self._by_id.setdefault(node.incarnation.node, []).append(node)
        self._views[node] = _MemberObservations()

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Check the membership events and messages that a node produced in one simulation step.

        Raises:
            InvariantViolation: The node believes something without a reason, or sends an inconsistent message.
        """
        view = self._views[node]
        if view.incarnation != node.incarnation:
            view.incarnation, view.count = node.incarnation, 0
        if step.method == "heartbeat":
            view.heartbeat_at_us[step.argument.sender] = step.node_clock_us
            heartbeat: Heartbeat = step.argument.messages[0]
            self._coverage["heartbeat from an unknown node"] += step.argument.sender not in view.known
            self._coverage["heartbeat from a blocked loop"] += heartbeat.age_ms > self._profile.lag_ms
        elif step.method == "receive":
            self._on_frame_received(node, view, step)
        for effect in step.effects:
            if isinstance(effect, Emit):
                self._on_event(node, view, step, effect.event)
            elif isinstance(effect, Send):
                self._on_frame_sent(view, effect.frame, effect.to)
            elif isinstance(effect, SendToEndpoint):
                self._coverage["join request"] += 1
            elif isinstance(effect, Connect):
                view.known[effect.member.incarnation] = None
            elif isinstance(effect, Disconnect):
                view.known.pop(effect.incarnation, None)
                view.suspected_until_us.pop(effect.incarnation, None)
        self._check_suspicions(node, view, step)
        view.steps_count += 1
        if view.steps_count % _CHECK_EVERY == 0:
            self._check_bounds(node, step)

    def _on_frame_received(self, node: SimNode, view: _MemberObservations, step: TraceStep) -> None:
        """Check that a node immediately reports itself as alive when it learns that a peer suspects it to be dead."""
        frame: Frame = step.argument
        if frame.to is not None and frame.to.node != node.incarnation.node:
            self._coverage["stale frame"] += 1
        if frame.to != node.incarnation or frame.sender not in view.known or node.observed.has_left:
            return
        suspected = [
            gossip
            for message in frame.messages
            if isinstance(message, MemberUpdates)
            for gossip in message.updates
            if gossip.member.incarnation == node.incarnation
            and gossip.state is MemberState.SUSPECT
            and gossip.refute_count >= view.count
        ]
        if not suspected:
            return
        sent = [effect.frame.messages for effect in step.effects if isinstance(effect, Send)]
        outgoing = [
            gossip
            for outgoing in sent
            for message in outgoing
            if isinstance(message, MemberUpdates)
            for gossip in message.updates
        ]
        own_counts = [
            gossip.refute_count
            for gossip in outgoing
            if gossip.member.incarnation == node.incarnation and gossip.state is MemberState.ALIVE
        ]
        if max(own_counts, default=-1) <= suspected[0].refute_count:
            raise InvariantViolation(
                f"{node.address} was suspected to be dead, but did not announce that it is alive",
                format_value(node.incarnation),
            )

    # --- beliefs ------------------------------------------------------------------------------------------------------

    def _on_event(self, node: SimNode, view: _MemberObservations, step: TraceStep, event: object) -> None:
        coverage = self._coverage
        if isinstance(event, PeerDied):
            coverage[f"died: {event.cause.value}"] += 1
            self._on_death(node, view, step, event)
        elif isinstance(event, PeerSuspected):
            coverage["suspected"] += 1
            timeout_us = 1000 * self._death_window_ms(len(self.processes))
            view.suspected_until_us[event.member.incarnation] = step.node_clock_us + timeout_us + 1000
            if step.method != "receive":  # a suspicion received by gossip was checked on the node that raised it
                self._on_suspicion(node, step, event)
        elif isinstance(event, SuspicionCleared):
            coverage["refuted"] += 1
            view.suspected_until_us.pop(event.member.incarnation, None)
        elif isinstance(event, PeerLagging):
            coverage["lagging" if event.lagging else "no longer lagging"] += 1
        elif isinstance(event, PeerMisbehaved):
            if any(process.incarnation == event.peer for process in self.processes):
                raise InvariantViolation(
                    f"{node.address} wrongly reported that a member violated the protocol: {event.detail}",
                    format_value(event.peer),
                )
        elif isinstance(event, OwnerChanged):
            self._on_owner(node, view, step, event)
        else:
            for kind, name in _COUNTED:
                coverage[name] += isinstance(event, kind)

    def _on_death(self, node: SimNode, view: _MemberObservations, step: TraceStep, event: PeerDied) -> None:
        incarnation = event.member.incarnation
        subject = self._find_live_process(incarnation)
        if subject is None:
            return
        if event.cause is DeathCause.REFUSED or (
            event.cause is DeathCause.REPLACED and incarnation.node not in self._duplicated_ids
        ):
            raise InvariantViolation(
                f"{node.address} declared {subject.address} dead ({event.cause.value}), but it is alive",
                format_value(incarnation),
            )
        if event.cause is DeathCause.REPLACED:
            return  # one of two processes with the same id must go, and peers may pick either
        heartbeat_at_us = view.heartbeat_at_us.get(incarnation)
        silent_us = None if heartbeat_at_us is None else step.node_clock_us - heartbeat_at_us
        silence_us = 1000 * self._profile.silence_ms * node.engine.network.heartbeat_ms // self._profile.heartbeat_ms
        if silent_us is not None and silent_us <= silence_us:
            raise InvariantViolation(
                f"{node.address} declared {subject.address} dead despite a heartbeat {silent_us // 1000} ms ago",
                format_value(incarnation),
            )
        if event.cause is DeathCause.SILENT:
            duration_ms = self._suspicion_window_ms() + self._death_window_ms(len(self.processes))
            if not self._is_explained(node, subject, step.at_us - duration_ms * 1000):
                raise InvariantViolation(
                    f"{node.address} declared {subject.address} dead, but no fault was injected",
                    format_value(incarnation),
                )

    def _on_suspicion(self, node: SimNode, step: TraceStep, event: PeerSuspected) -> None:
        subject = self._find_live_process(event.member.incarnation)
        is_network_slow = self._scenario.network_quality.slow_us > 300_000
        if subject is None or is_network_slow:
            return
        if not self._is_explained(node, subject, step.at_us - self._suspicion_window_ms() * 1000):
            raise InvariantViolation(
                f"{node.address} suspects {subject.address} to be dead, but no fault was injected",
                format_value(subject.incarnation),
            )

    def _check_suspicions(self, node: SimNode, view: _MemberObservations, step: TraceStep) -> None:
        """Check that a timer tick leaves no member suspected whose timeout has passed."""
        gap_us, view.stepped_at_us = step.node_clock_us - view.stepped_at_us, step.node_clock_us
        if self._is_majority or node.observed.has_left:
            return
        for incarnation in view.suspected_until_us:
            if gap_us > 1000 * self._profile.heartbeat_ms:  # After a stall, the node first allows time for pings.
                view.suspected_until_us[incarnation] += gap_us + 2_000 * self._profile.ping_ms
            if step.method == "tick" and step.node_clock_us > view.suspected_until_us[incarnation]:
                raise InvariantViolation(
                    f"P6: {node.address} has not declared a silent member dead", format_value(incarnation)
                )

    def _on_owner(self, node: SimNode, view: _MemberObservations, step: TraceStep, event: OwnerChanged) -> None:
        before, view.owner = view.owner, (event.owner.incarnation, event.epoch)
        # A node that is the owner itself reports its own term until it steps down.
        if before is None or before[1] <= event.epoch or event.is_self:
            return
        messages: list[Message] = []
        if step.method == "receive":
            frames = [step.argument, *[item for item in step.argument.messages if isinstance(item, Relayed)]]
            messages = [message for frame in frames for message in frame.reliable]
        taken_over = {(item.shard_id.primary, item.shard_id.term) for item in messages if isinstance(item, ShardMoved)}
        believed = {
            item.member.incarnation for item in node.engine.status.members(step.now_ms) if item.state not in _DEPARTED
        }
        if before[0] in believed and before not in taken_over:
            reason = (
                f"{node.address} wrongly switched back to an earlier owner of the delayed queue, "
                f"from term {before[1]} to term {event.epoch}"
            )
            raise InvariantViolation(f"P6: {reason}", format_value(event.owner.incarnation))

    def _suspicion_window_ms(self) -> int:
        """Return for how long after the end of a fault a node is still allowed to suspect that a peer is dead."""
        silence_ms = self._profile.silence_ms * heartbeat_scale(len(self.processes))
        return _HEALTH_MAX * (silence_ms + 2 * self._profile.ping_ms)

    def _death_window_ms(self, nodes_count: int) -> int:
        max_ms = self._profile.suspicion_max * self._profile.suspicion_ms
        return round(max_ms * max(1.0, math.log10(nodes_count)))

    def _find_live_process(self, incarnation: Incarnation) -> SimNode | None:
        """Return the running process with this incarnation, or None if there is none."""
        for process in self._by_id.get(incarnation.node, ()):
            if process.incarnation == incarnation and not process.has_exited:
                return process
        return None

    def _is_explained(self, node: SimNode, subject: SimNode, since_us: int) -> bool:
        """Return whether a fault since `since_us` explains why `node` received nothing from `subject`."""
        if subject.has_exited or subject.loop.appears_dead:
            return True
        if subject.loop.faulty_until_us >= since_us or node.started_at_us >= since_us:
            return True
        routes, source, target = self._network.routes, node.address, subject.address
        if max(routes.last_cut_us(source, target), routes.last_cut_us(target, source)) >= since_us:
            return True
        breaks_us = self._network.broken_at_us.get((min(source, target), max(source, target)), [])
        return sum(at_us >= since_us for at_us in breaks_us) >= _BROKEN_CONNECTIONS_MIN_COUNT

    def _check_bounds(self, node: SimNode, step: TraceStep) -> None:
        incarnations = sum(1 + process.incarnation.rejoin_count for process in self.processes)
        known = len(node.engine.status.members(step.now_ms))
        if known > incarnations:
            raise InvariantViolation(
                f"{node.address} lists {known} members, but only {incarnations} members have ever existed"
            )

    def find_unused_capacity(self, live_nodes: Iterable[SimNode], *, idle: bool = False) -> str:
        """Find a member that has worker slots but has reported to a peer that it cannot take any jobs.

        Args:
            idle: Consider only members that have a free slot now.

        Returns:
            A description of the problem, or an empty string if there is no such member.
        """
        nodes = list(live_nodes)
        pairs = itertools.permutations(nodes, 2)
        for node, primary, pool in [(*pair, pool) for pair in pairs for pool in pair[0].executor.pools.names]:
            stream = self._streams.get((node.incarnation, primary.incarnation))
            outgoing = reversed(stream.messages) if stream is not None else ()
            window = next(
                (
                    message.window
                    for message in outgoing
                    if isinstance(message, (ReturnJobs, WindowUpdate, RunsFinished)) and message.pool == pool
                ),
                None,
            )
            if window == 0 and node.observed.capacity and not (idle and node.executor.is_full(pool)):
                return f"{node.address} has worker slots, but reported to {primary.address} that it cannot take jobs"
        return ""

    # --- outgoing messages --------------------------------------------------------------------------------------------

    def _on_frame_sent(self, view: _MemberObservations, frame: Frame, to: Incarnation) -> None:
        for message in frame.messages:
            if isinstance(message, (MemberUpdates, SyncMembers)):
                for gossip in message.updates:
                    # the subject of a rumor may be sent what other nodes claim about it
                    if gossip.member.incarnation.node != to.node:
                        self._check_gossip(view, gossip, to)
            elif isinstance(message, IndirectPong):
                self._coverage["indirect ping"] += 1
            elif isinstance(message, IndirectProbeResult):
                self._coverage["indirect probe"] += 1
            self._coverage["member lists compared"] += isinstance(message, SyncMembers) and message.wants_reply
        if frame.reliable:
            self._on_numbered(frame, to)

    def _check_gossip(self, view: _MemberObservations, gossip: MemberUpdate, to: Incarnation) -> None:
        incarnation = gossip.member.incarnation
        if incarnation == view.incarnation:
            view.count = max(view.count, gossip.refute_count)
        before, latest = view.sent_gossip.get((to, incarnation)), view.incarnations.get((to, incarnation.node))
        view.sent_gossip[to, incarnation] = gossip
        if before is not None and gossip.refute_count < before.refute_count:
            raise InvariantViolation(
                f"the `refute_count` of a member must not decrease, but a node sent {format_value(before)} and then "
                f"{format_value(gossip)}",
                format_value(incarnation),
            )
        if gossip.state in _DEPARTED:
            return
        if before is not None and before.state in _DEPARTED:
            raise InvariantViolation(
                f"a node reported a member as dead or departed ({format_value(before)}), and later as live "
                f"({format_value(gossip)})",
                format_value(incarnation),
            )
        if latest is not None and incarnation < latest and incarnation.node not in self._duplicated_ids:
            raise InvariantViolation(
                f"a node reported an old incarnation as live ({format_value(gossip)}) after it had reported a newer "
                f"one ({format_value(latest)})",
                format_value(incarnation),
            )
        view.incarnations[to, incarnation.node] = incarnation

    def _on_numbered(self, frame: Frame, to: Incarnation) -> None:
        stream = self._streams.setdefault((frame.sender, to), _MessageStream())
        start = frame.first_sequence - 1
        if not 0 <= start <= len(stream.messages):
            raise InvariantViolation(
                f"a node skipped sequence numbers: it sent message {frame.first_sequence} after message "
                f"{len(stream.messages)}",
                format_value(frame.sender),
            )
        known = stream.messages[start : start + len(frame.reliable)]
        if known != frame.reliable[: len(known)]:
            raise InvariantViolation(
                f"a node reused sequence numbers for different messages, starting at {frame.first_sequence}",
                format_value(to),
            )
        self._coverage["sequenced message resent"] += len(known) > 0
        for message in frame.reliable[len(known) :]:
            stream.messages.append(message)
            if isinstance(message, PeerRequest):
                self._pending_requests.setdefault((_process_key(frame.sender), _process_key(to)), {})[message.ref] = (
                    None
                )
            elif isinstance(message, PeerResponse) and not message.more:
                self._on_answered(frame.sender, to, message)

    def _on_answered(self, sender: Incarnation, to: Incarnation, message: PeerResponse) -> None:
        """Check that a reply belongs to a request that is still unanswered."""
        # Look up the request by process, because either node may have rejoined as a new incarnation since the request
        # was sent.
        pending = self._pending_requests.get((_process_key(to), _process_key(sender)), {})
        if message.ref not in pending:
            raise InvariantViolation(
                f"a node replied to request {message.ref}, which is unknown or already answered", format_value(sender)
            )
        del pending[message.ref]


def _process_key(incarnation: Incarnation) -> _ProcessKey:
    """Return a key that identifies one operating system process.

    The key stays the same when the process rejoins the cluster, and changes when the node is restarted.
    """
    # A restarted node numbers its requests from the start again, so its requests need a different key.
    return incarnation.node, incarnation.boot


_COUNTED: tuple[tuple[type[object], str], ...] = (
    (PeerLeft, "leave message received"),
    (Joined, "joined"),
    (ProcessPaused, "unconfirmed after a pause"),
    (MembershipConfirmed, "confirmed"),
    (Rejoined, "rejoined"),
    (IdentityTaken, "identity taken"),
)


def find_disagreement(nodes: Iterable[SimNode]) -> str:
    """Describe the first way in which the live nodes disagree about the members. Return "" if they all agree."""
    live_nodes = list(nodes)
    if not live_nodes:
        return ""  # all have left
    owners = [node for node in live_nodes if node.engine.status.shards.delayed is not None]
    if len(owners) != 1:
        return f"the delayed queue has {len(owners)} owners: {', '.join(node.address for node in owners)}"
    truth = {node.incarnation: node.address for node in live_nodes}
    numbers: dict[Incarnation, int] = {}
    tasks: dict[Incarnation, list[str]] = {}
    for node in live_nodes:
        if not node.engine.status.has_joined:
            return f"{node.address} has not joined the cluster"
        if node.observed.is_unconfirmed:
            return f"{node.address} is waiting for its peers to confirm that it is still a member"
        believed = {status.member.incarnation: status for status in node.engine.status.members(node.clock.now_ms())}
        for incarnation, address in truth.items():
            if incarnation not in believed:
                return f"the member list of {node.address} lacks {address} {format_value(incarnation)}"
        for incarnation, status in believed.items():
            if status.owner is not (incarnation == owners[0].incarnation):
                return f"{node.address} is wrong about whether {status.member.name} owns the delayed queue"
            if incarnation not in truth:
                return (
                    f"{node.address} still lists {status.member.name} {format_value(incarnation)} as a member, "
                    "although that process has exited"
                )
            if status.state is not MemberState.ALIVE:
                return (
                    f"{node.address} believes that {truth[incarnation]} {format_value(incarnation)} is "
                    f"{status.state.value}"
                )
            if status.lagging:
                return f"{node.address} believes that {truth[incarnation]} {format_value(incarnation)} is lagging"
            if tasks.setdefault(incarnation, status.tasks) != status.tasks:
                return (
                    f"{node.address} disagrees with another node about the tasks of {truth[incarnation]} "
                    f"{format_value(incarnation)}"
                )
            if status.join_number < 1 or numbers.setdefault(incarnation, status.join_number) != status.join_number:
                return (
                    f"the nodes disagree about the order in which members joined: {node.address} gives "
                    f"{truth[incarnation]} {format_value(incarnation)} position {status.join_number}, expected "
                    f"{numbers[incarnation]}"
                )
    return ""
