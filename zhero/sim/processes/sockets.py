"""The sockets of one simulated node, managed per peer incarnation as in the real ZeroMQ driver.

Each incarnation has its own channel. Incarnations with the same heartbeat endpoint share one subscription. Join
requests use temporary channels, one per endpoint.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from ...core.schema.messages import Frame
from ...core.schema.values import Incarnation, MemberInfo, ProbeResult
from ..surroundings.network import Channel, Network, Process, Subscription

_KNOCK_US = (3_000_000, 8_000_000)


class Owner(Process, Protocol):
    """A simulated node, as its sockets see it."""

    def hear(self, frame: Frame) -> None:
        """Handle an incoming heartbeat."""
        ...

    def peer_lost(self, life: Incarnation) -> None:
        """Handle a connection to a peer that appears to be broken."""
        ...


class Sockets:
    """The open channels and subscriptions of one simulated node."""

    def __init__(self, network: Network, owner: Owner, endpoint: str, beats: str) -> None:
        self._network = network
        self._owner = owner
        self._channels: dict[Incarnation, Channel] = {}
        self._members: dict[Incarnation, MemberInfo] = {}
        self._subscriptions: dict[str, Subscription] = {}
        self._knocks: dict[str, Channel] = {}
        self._closed = False
        network.listen(endpoint, owner)
        network.listen(beats, owner)

    def connect(self, member: MemberInfo) -> None:
        """Open a channel to a member and subscribe to its heartbeats. Reconnect if its endpoints have changed."""
        life = member.incarnation
        known = self._members.get(life)
        if known is not None and (known.endpoint, known.heartbeat_endpoint) == (
            member.endpoint,
            member.heartbeat_endpoint,
        ):
            return
        if known is not None:
            self.disconnect(life)
        self._members[life] = member
        self._channels[life] = self._network.open(self._owner, member.endpoint, self._lost(life))
        if member.heartbeat_endpoint and member.heartbeat_endpoint not in self._subscriptions:
            beats = member.heartbeat_endpoint
            self._subscriptions[beats] = self._network.subscribe(
                self._owner, beats, lambda: self._lost_beats(beats), self._owner.hear
            )

    def disconnect(self, life: Incarnation) -> None:
        """Close the channel to an incarnation, and the subscription if no other incarnation shares it."""
        member = self._members.pop(life, None)
        if member is None:
            return
        self._channels.pop(life).linger()
        if all(other.heartbeat_endpoint != member.heartbeat_endpoint for other in self._members.values()):
            subscription = self._subscriptions.pop(member.heartbeat_endpoint, None)
            if subscription is not None:
                subscription.close()

    def send(self, to: Incarnation, frame: Frame) -> None:
        """Send a frame to a member, or to a client over the connection that the client last used."""
        channel = self._channels.get(to)
        if channel is not None:
            channel.send(frame)
        else:
            self._network.answer(self._owner, to, frame)

    def knock(self, endpoint: str, frame: Frame) -> None:
        """Send a frame to an endpoint over a temporary channel."""
        channel = self._knocks.get(endpoint)
        if channel is None:
            channel = self._knocks[endpoint] = self._network.open(self._owner, endpoint, _nobody_cares)
            ways = self._network.ways
            ways.later(ways.rng.randint(*_KNOCK_US), lambda: self._knocked(endpoint))
        channel.send(frame)

    def probe(self, member: MemberInfo, tell: Callable[[ProbeResult], None]) -> None:
        """Try a plain TCP connect to a member's endpoint."""
        self._network.probe(self._owner, member.endpoint, tell)

    def publish(self, frame: Frame) -> None:
        """Send a heartbeat to all subscribers."""
        if not self._closed:
            self._network.publish(self._owner, frame)

    def close(self, *, killed: bool) -> None:
        """Close all sockets because the process has exited."""
        self._closed = True
        self._network.end(self._owner, killed=killed)

    def _knocked(self, endpoint: str) -> None:
        channel = self._knocks.pop(endpoint, None)
        if channel is not None and not self._closed:
            channel.linger()

    def _lost(self, life: Incarnation) -> Callable[[], None]:
        return lambda: self._owner.peer_lost(life)

    def _lost_beats(self, endpoint: str) -> None:
        for life, member in list(self._members.items()):
            if member.heartbeat_endpoint == endpoint:
                self._owner.peer_lost(life)


def _nobody_cares() -> None:
    pass
