"""The addresses at which a client looks for a node, in the order in which it tries them.

Nodes on the client's own host come first, and then the addresses of `join`. Each client has its own order within both
groups, so that clients spread over the nodes. The order is a hash, so one client always prefers the same node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from hashlib import blake2b

from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._system.lazy_dataclass import dataclass

from ..discovery.addresses import resolve
from ..discovery.cluster import Cluster
from ..discovery.directory import connectable_endpoint
from ..discovery.secrets import Keyring


@dataclass(frozen=True, slots=True)
class Candidate:
    """An address at which a node may be listening, with the credentials for connecting to it.

    Attributes:
        cluster: The cluster to which the node belongs.
        keyring: The keys of that cluster.
        endpoint: The address.
        key: The id of the key in `keyring` with which the node listens.
        process: The node id and the boot time of the node that must answer, or None if any node may.
        forget: A callback that removes the node's directory entry once the node is known to be gone.
    """

    cluster: Cluster
    keyring: Keyring
    endpoint: str
    key: str
    process: tuple[bytes, int] | None = None
    forget: Callable[[], None] = lambda: None


def process_of(incarnation: Incarnation) -> tuple[bytes, int]:
    return incarnation.node, incarnation.boot


async def list_candidates(
    cluster: Cluster, client: Incarnation, excluded: Collection[Incarnation], timeout_s: float
) -> list[Candidate]:
    """Return all addresses at which the client may find a node. Some of these nodes may have stopped."""
    # A node does not reply on a second connection of the same client, so asking it would take the whole timeout.
    skipped = {process_of(peer) for peer in excluded}
    found = [candidate for candidate in local_candidates(cluster, client) if candidate.process not in skipped]
    if cluster.join:
        keyring = cluster.keyring(cluster.local_discovery())
        endpoints = [endpoint for name in cluster.join for endpoint in await _resolve(name, timeout_s)]
        endpoints.sort(key=lambda endpoint: _rank(client, endpoint.encode()))
        found += [Candidate(cluster, keyring, endpoint, key) for endpoint in endpoints for key in keyring.marks]
    return found


def local_candidates(cluster: Cluster, client: Incarnation) -> list[Candidate]:
    """Return the nodes of the cluster that are registered on this host."""
    meeting = cluster.local_discovery()
    keyring = cluster.keyring(meeting)
    entries = meeting.entries()
    if cluster.join:
        # A developer's own node has the name of the production cluster too, and must not get the calls meant for that.
        entries = [entry for entry in entries if entry.seeds_id == cluster.seeds_id and entry.key in keyring.marks]
    return [
        Candidate(
            cluster,
            keyring,
            connectable_endpoint(entry.endpoint),
            entry.key,
            (entry.node, entry.boot),
            partial(meeting.remove_stale, entry),
        )
        for entry in sorted(entries, key=lambda entry: _rank(client, entry.node))
    ]


def candidate_for(cluster: Cluster, member: MemberInfo) -> Candidate | None:
    """Return the candidate for a member that a node has suggested, or None if the client lacks the member's key."""
    keyring = cluster.keyring(cluster.local_discovery())
    key = keyring.mark_of(member.incarnation.node, member.secret_id)
    if key not in keyring.marks:
        return None
    return Candidate(cluster, keyring, member.endpoint, key, process_of(member.incarnation))


def _rank(client: Incarnation, node: bytes) -> bytes:
    return blake2b(client.node + node, digest_size=8).digest()


async def _resolve(endpoint: str, timeout_s: float) -> list[str]:
    """Return one endpoint for each IP address of an endpoint's host, or only the endpoint if the lookup fails."""
    try:
        async with asyncio.timeout(timeout_s):
            return await resolve(endpoint)
    except OSError:
        # The connection attempt will then fail with an error that names the endpoint.
        return [endpoint]
