"""The sockets of one simulated node, which behave like those of the real ZeroMQ driver.

The node opens one channel to each incarnation of a peer, and one subscription to each endpoint that publishes
heartbeats. To send a join request, it opens a temporary channel to the target endpoint.
"""

from collections.abc import Callable
from typing import Protocol

from zhero._model.schema.members import Incarnation, MemberInfo, ProbeResult
from zhero._model.schema.messages import Frame

from ..environment.network import SimChannel, SimNetwork, SimProcess, SimSubscription

_JOIN_CHANNEL_US = (3_000_000, 8_000_000)


class SimSocketOwner(SimProcess, Protocol):
    """The interface of a simulated node that its sockets use."""

    def receive_heartbeat(self, frame: Frame) -> None:
        """Handle an incoming heartbeat."""
        ...

    def peer_lost(self, incarnation: Incarnation) -> None:
        """Handle a connection to a peer that appears to be broken."""
        ...


class SimSockets:
    """The open channels and subscriptions of one simulated node."""

    def __init__(self, network: SimNetwork, owner: SimSocketOwner, endpoint: str, heartbeat_endpoint: str) -> None:
        self._network = network
        self._owner = owner
        self._channels: dict[Incarnation, SimChannel] = {}
        self._members: dict[Incarnation, MemberInfo] = {}
        self._subscriptions: dict[str, SimSubscription] = {}
        self._join_channels: dict[str, SimChannel] = {}
        self._closed = False
        network.listen(endpoint, owner)
        network.listen(heartbeat_endpoint, owner)

    def connect(self, member: MemberInfo) -> None:
        """Open a channel to a member and subscribe to its heartbeats. Reconnect if its endpoints have changed."""
        incarnation = member.incarnation
        known = self._members.get(incarnation)
        if known is not None and (known.endpoint, known.heartbeat_endpoint) == (
            member.endpoint,
            member.heartbeat_endpoint,
        ):
            return
        if known is not None:
            self.disconnect(incarnation)
        self._members[incarnation] = member
        self._channels[incarnation] = self._network.open(
            self._owner, member.endpoint, lambda: self._owner.peer_lost(incarnation)
        )
        if member.heartbeat_endpoint and member.heartbeat_endpoint not in self._subscriptions:
            heartbeat_endpoint = member.heartbeat_endpoint
            self._subscriptions[heartbeat_endpoint] = self._network.subscribe(
                self._owner,
                heartbeat_endpoint,
                lambda: self._on_subscription_lost(heartbeat_endpoint),
                self._owner.receive_heartbeat,
            )

    def disconnect(self, incarnation: Incarnation) -> None:
        """Close the connection to a member, and unsubscribe from that member's heartbeats.

        The subscription stays open if another member has the same heartbeat endpoint.
        """
        member = self._members.pop(incarnation, None)
        if member is None:
            return
        self._channels.pop(incarnation).linger()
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
            self._network.reply_to_client(self._owner, to, frame)

    def send_join_request(self, endpoint: str, frame: Frame) -> None:
        """Send a frame to an endpoint over a temporary channel."""
        channel = self._join_channels.get(endpoint)
        if channel is None:
            channel = self._join_channels[endpoint] = self._network.open(self._owner, endpoint, _ignore_disconnect)
            routes = self._network.routes
            routes.call_later(routes.rng.randint(*_JOIN_CHANNEL_US), lambda: self._close_join_channel(endpoint))
        channel.send(frame)

    def probe(self, member: MemberInfo, on_result: Callable[[ProbeResult], None]) -> None:
        """Try a plain TCP connect to a member's endpoint."""
        self._network.probe(self._owner, member.endpoint, on_result)

    def publish(self, frame: Frame) -> None:
        """Send a heartbeat to all subscribers."""
        if not self._closed:
            self._network.publish(self._owner, frame)

    def close(self, *, killed: bool) -> None:
        """Close all sockets because the process has exited."""
        self._closed = True
        self._network.remove_process(self._owner, killed=killed)

    def _close_join_channel(self, endpoint: str) -> None:
        channel = self._join_channels.pop(endpoint, None)
        if channel is not None and not self._closed:
            channel.linger()

    def _on_subscription_lost(self, endpoint: str) -> None:
        for incarnation, member in list(self._members.items()):
            if member.heartbeat_endpoint == endpoint:
                self._owner.peer_lost(incarnation)


def _ignore_disconnect() -> None:
    pass
