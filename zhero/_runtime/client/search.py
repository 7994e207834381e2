"""How a client finds a node: it tries the addresses of `candidates.py` until one completes the handshake."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

import zmq

from zhero._model.codec import frames as wire
from zhero._model.rules.releases import UNSUPPORTED_RELEASE, is_supported
from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import Frame, Rejected
from zhero._model.schema.requests import NOTIFICATION_REF, ClientResponse, Welcome
from zhero._model.views.event_table import sanitize_untrusted
from zhero._system.errors import NotReached
from zhero._system.lazy_dataclass import dataclass

from ..discovery.addresses import is_refused
from ..discovery.cluster import Cluster
from ..discovery.secrets import PLAIN
from ..network.connection import HELLO, ClientConnection
from ..settings.settings import Settings
from .candidates import Candidate, list_candidates

ZHERO_RUN = "`zhero run`"
PORT_PROBE_DELAY_S = 0.1
"""How long the client waits for a node's handshake reply (`Welcome`) before it tests whether the port is open."""
_HANDSHAKE_MIN_S = 0.5
"""The least time that a node gets for its handshake, however many other nodes the client has yet to try."""
_NAMED_CLUSTERS_MAX_COUNT = 10
"""The number of other clusters on this host that an error message suggests."""


@dataclass(frozen=True, slots=True)
class GreetedNode:
    """A node that has completed the handshake.

    Attributes:
        is_leaving: Whether the node has announced that it is stopping.
    """

    connection: ClientConnection
    welcome: Welcome
    is_leaving: bool


class NodeFinder:
    """Opens connections to nodes for the client `incarnation`. `start_hint` is how the user starts a node."""

    def __init__(
        self, settings: Settings, context: zmq.Context[zmq.Socket[bytes]], incarnation: Incarnation, start_hint: str
    ) -> None:
        self._settings = settings
        self._context = context
        self._incarnation = incarnation
        self._start_hint = start_hint

    async def find(self, excluded: Collection[Incarnation], timeout_s: float) -> GreetedNode:
        """Connect to the first member that replies and is not in `excluded`, or else to a node that is still joining.

        Raises:
            NotReached: No such node replies.
        """
        cluster, loop = self._settings.as_cluster(), asyncio.get_running_loop()
        candidates = await list_candidates(cluster, self._incarnation, excluded, timeout_s)
        until = loop.time() + timeout_s
        failures: list[str] = []
        found: list[GreetedNode] = []
        try:
            for number, candidate in enumerate(candidates):
                if (left_s := until - loop.time()) <= 0 and number:
                    break
                share_s = max(left_s / (len(candidates) - number), min(left_s, _HANDSHAKE_MIN_S))
                try:
                    # A node that is joining is worth more than a long wait for a silent one.
                    greeted = await self.greet(candidate, _HANDSHAKE_MIN_S if found else share_s)
                except NotReached as error:
                    failures.append(str(error))
                    continue
                if greeted.connection.peer in excluded:
                    greeted.connection.close(0)
                    continue
                found.append(greeted)
                if not greeted.welcome.is_joining:
                    break
            if not found:
                problems = "; ".join(dict.fromkeys(filter(None, failures)))
                raise NotReached(problems or _no_node_message(cluster, self._start_hint))
            return found.pop()
        finally:
            for unused in found:
                unused.connection.close(0)

    async def greet(self, candidate: Candidate, timeout_s: float) -> GreetedNode:
        """Connect to one address, and wait for the node's `Welcome`.

        Raises:
            NotReached: The node is gone, refuses this client, or does not reply in time.
        """
        endpoint = candidate.endpoint
        welcomed: asyncio.Future[tuple[Incarnation, Welcome]] = asyncio.get_running_loop().create_future()
        is_leaving = False

        def handle_frame(frame: Frame) -> None:
            nonlocal is_leaving
            for message in frame.messages:
                if isinstance(message, Welcome) and not is_supported(message.member.version):
                    reject(f"the node runs {UNSUPPORTED_RELEASE}")
                elif isinstance(message, Welcome) and not welcomed.done():
                    welcomed.set_result((frame.sender, message))
                elif isinstance(message, ClientResponse):
                    is_leaving = is_leaving or message.ref == NOTIFICATION_REF
                elif isinstance(message, Rejected):
                    reject(sanitize_untrusted(message.reason))

        def reject(why: str) -> None:
            if not welcomed.done():
                welcomed.set_exception(NotReached(f"{endpoint}: {why}"))

        # Only this user can write to the directory, so an entry that specifies no encryption can be trusted.
        keyring = PLAIN if candidate.cluster.shares_user_key and not candidate.key else candidate.keyring
        tag = wire.cluster_tag(candidate.cluster.name)
        connection = ClientConnection(self._context, endpoint, self._incarnation, tag, keyring, candidate.key)
        try:
            connection.open(handle_frame, reject)
            connection.send([HELLO])
            async with asyncio.timeout(timeout_s):
                await asyncio.wait([welcomed], timeout=PORT_PROBE_DELAY_S)
                # Probe only after a delay, because a live node counts each probe as a rejected connection.
                if not welcomed.done() and await is_refused(endpoint):
                    candidate.forget()
                    raise NotReached("" if candidate.process else f"{endpoint}: connection refused")
                connection.peer, welcome = await welcomed
        except TimeoutError:
            connection.close(0)
            raise NotReached(f"{endpoint} does not answer") from None
        except BaseException:
            connection.close(0)
            raise
        finally:
            if not welcomed.cancel() and not welcomed.cancelled():
                welcomed.exception()  # Otherwise asyncio would log a rejection that came with another error.
        return GreetedNode(connection, welcome, is_leaving)


def _no_node_message(cluster: Cluster, start_hint: str) -> str:
    meeting = cluster.local_discovery()
    others = meeting.list_clusters()
    searched = ", ".join(str(path) for path in (*meeting.paths, cluster.data_dir) if path)
    names = ", ".join(others[:_NAMED_CLUSTERS_MAX_COUNT]) + (", ..." if others[_NAMED_CLUSTERS_MAX_COUNT:] else "")
    found = f"one of your other clusters ({names})" if others else "another cluster"
    return (
        f"no node of cluster {cluster.name} is running on this host (searched "
        f"{searched}): start one with {start_hint}, or specify {found} or a node to join"
    )
