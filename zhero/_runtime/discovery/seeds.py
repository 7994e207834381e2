"""Find the *seeds*: the endpoints to which a node sends join requests.

If the `join` setting is given, the seeds come from that setting. Its host names are resolved again at every refresh,
because their addresses can change, as with a headless Kubernetes service. The other workers of the same server are
seeds too, so that they find each other even if no name resolves.

Without `join`, the seeds are all nodes that are registered in the runtime directory. A registered node that is not in
the member list is probed. If the connection is refused, the node was killed, and its registration file is removed.

The seeds are refreshed often just after startup, when many nodes may start together. Later they are refreshed every
`REFRESH_INTERVAL_S` seconds, or less often if many members run on this host.
"""

import logging
import time
from collections.abc import Collection, Iterable, Sequence
from random import Random

from zhero._core.membership.founding import UNRESOLVED
from zhero._model.schema.ids import NodeId

from .addresses import LOCAL_PROBE_TIMEOUT_S, check_vacant, resolve
from .directory import NodeEntry, connectable_endpoint, split_endpoint
from .discovery import LocalDiscovery

INITIAL_REFRESH_DELAYS_S = (0.5, 1.0, 2.0)
REFRESH_INTERVAL_S = 5.0
SCANNING_NODES_COUNT = 8
"""The number of nodes on a host above which each of them scans the files of all others less often."""
LONE_REFRESH_INTERVAL_S = 1.0
"""The interval between refreshes while a node with `join` knows no other member, during its first `LONE_REFRESH_S`."""
LONE_REFRESH_S = 30.0
UNRESOLVED_WARN_S = 30.0
"""How long a node waits after startup before it warns that a host name in `join` cannot be resolved.

The name of a service often resolves only after its first node is ready.
"""
SEEDS_MAX_COUNT = 1_000
"""The maximum number of seeds. The rest are not tried."""
PROBE_BATCH_COUNT = 8
"""The number of nodes on this host that are probed concurrently, to check whether they are still running."""
OLDEST_COUNT, RANDOM_COUNT = 4, 4
"""How many of the oldest nodes on this host, and how many random ones, receive this node's join requests."""
STARTING_S = 20.0
"""For how long after its registration a node on this host is assumed to be searching for the cluster by itself."""
PROBE_CACHE_S = 30.0
"""How long a node on this host is assumed to be running after a successful probe, before it is probed again."""


def scan_interval_s(base_s: float, local_count: int, rng: Random) -> float:
    """Return the interval of a scan that reads one file for each of the `local_count` nodes on this host."""
    # The interval is random, so that some node of a crowded host still scans about every `base_s`.
    return base_s * rng.uniform(1.0, max(1.0, 2 * local_count / SCANNING_NODES_COUNT - 1))


class Seeds:
    """The list of seeds of one node: the endpoints to which the node sends its requests to join the cluster.

    Args:
        join: The configured endpoints, which may have host names. If empty, the runtime directory is used.
        bind: The endpoint on which this node listens.
    """

    def __init__(
        self,
        join: Sequence[str],
        discovery: LocalDiscovery,
        node: NodeId,
        boot: int,
        logger: logging.Logger,
        rng: Random,
        bind: str = "tcp://127.0.0.1:0",
    ) -> None:
        self._bound_host = _host(bind)
        self._initial_delays_s = iter(INITIAL_REFRESH_DELAYS_S)
        self._started_at = time.monotonic()
        self._join = join
        self._discovery = discovery
        self._node = node
        self._boot = boot
        self._log = logger
        self._rng = rng
        self._last_resolved: dict[str, list[str]] = {}  # seed -> endpoints from its last successful lookup
        # (node, boot) -> time of the last probe that was not refused.
        self._probed_at: dict[tuple[NodeId, int], float] = {}
        self._warned: set[str] = set()  # seeds whose lookup failure has been logged
        self._warn_at = time.monotonic() + UNRESOLVED_WARN_S
        self._has_refreshed = False
        self._local_member_count = 0
        self.has_older_local_node = False  # whether the last refresh found a local node that started earlier

    def next_delay_s(self, *, is_alone: bool) -> float:
        delay_s = next(self._initial_delays_s, scan_interval_s(REFRESH_INTERVAL_S, self._local_member_count, self._rng))
        if self._join and is_alone and time.monotonic() < self._started_at + LONE_REFRESH_S:
            delay_s = min(delay_s, LONE_REFRESH_INTERVAL_S)
        return delay_s * self._rng.uniform(0.8, 1.2)

    async def refresh(self, known: Collection[tuple[NodeId, int]], entries: list[NodeEntry] | None = None) -> list[str]:
        """Return the current endpoints to send join requests to, with host names resolved.

        An entry of `join` that has never resolved is returned with the prefix `UNRESOLVED`.

        Args:
            known: The node id and boot time of each live member. These nodes are known to be running, so they are not
                probed.
            entries: The registrations on this host, if the caller has just read them.
        """
        endpoints = await self._resolve_join()
        endpoints = (
            await self._find_local_nodes(known, self._discovery.entries() if entries is None else entries) + endpoints
        )
        self._has_refreshed = True
        return list(dict.fromkeys(endpoints))[:SEEDS_MAX_COUNT]

    async def _resolve_join(self) -> list[str]:
        endpoints: list[str] = []
        for seed in self._join:
            try:
                self._last_resolved[seed] = self._prefer_own_family(await resolve(seed))
                self._warned.discard(seed)
            except OSError as error:
                if seed not in self._last_resolved and time.monotonic() < self._warn_at:
                    if not self._has_refreshed:
                        self._log.info("· seed %s does not resolve yet (%s); retrying", seed, error)
                elif seed not in self._warned:
                    self._warned.add(seed)
                    self._log.warning("! seed %s does not resolve (%s); still retrying", seed, error)
            endpoints += self._last_resolved.get(seed) or [UNRESOLVED + seed]
        return endpoints

    def _prefer_own_family(self, endpoints: list[str]) -> list[str]:
        """Return the endpoints with the IP version that this node listens on, or all of them if there are none."""
        # A name often has both versions for one host. The address on which no node listens would never answer.
        is_ipv6 = ":" in self._bound_host
        if self._bound_host == "::":  # this address accepts both versions
            return endpoints
        return [endpoint for endpoint in endpoints if (":" in _host(endpoint)) == is_ipv6] or endpoints

    def _local_entries(self, entries: list[NodeEntry]) -> list[NodeEntry]:
        """Return the registrations of the other local nodes that can be seeds."""
        own = next((entry for entry in entries if entry.node == self._node), None)
        others = [entry for entry in entries if entry is not own]
        # A killed node's port is soon reused, and a probe would then mistake the new node for the killed one.
        holders = {entry.endpoint: entry for entry in (*others, own) if entry is not None}
        for entry in others:
            if holders[entry.endpoint] is not entry:
                self._discovery.remove_stale(entry)
        others = [entry for entry in others if holders[entry.endpoint] is entry]
        if not self._join:
            return others
        # Another address or secret belongs to another deployment, which may never answer.
        return [
            entry
            for entry in others
            if own is not None and (_host(entry.endpoint), entry.key) == (_host(own.endpoint), own.key)
        ]

    async def _find_local_nodes(self, known: Collection[tuple[NodeId, int]], registered: list[NodeEntry]) -> list[str]:
        entries = self._local_entries(registered)
        self._local_member_count = sum((entry.node, entry.boot) in known for entry in entries)
        others = {(entry.node, entry.boot): entry for entry in _without_starting_crowd(entries)}
        now = time.monotonic()
        self._probed_at = {
            key: probed_at
            for key, probed_at in self._probed_at.items()
            if key in others and now - probed_at < PROBE_CACHE_S
        }
        candidates = [entry for key, entry in others.items() if key not in known and key not in self._probed_at]
        # Startup waits for the first refresh, so end it as soon as an older node answers. Nodes that have not answered
        # by then remain seeds, and are probed in the next refresh.
        sufficient = [] if self._has_refreshed else [entry.endpoint for entry in candidates if self._is_older(entry)]
        for first in range(0, len(candidates), PROBE_BATCH_COUNT):
            batch = candidates[first : first + PROBE_BATCH_COUNT]
            vacant = await check_vacant([entry.endpoint for entry in batch], LOCAL_PROBE_TIMEOUT_S, sufficient)
            for entry, is_gone in zip(batch, vacant, strict=True):
                if is_gone:
                    self._discovery.remove_stale(entry)
                    del others[entry.node, entry.boot]
                elif is_gone is not None:
                    self._probed_at[entry.node, entry.boot] = now
            # After a batch with a live node, leave the remaining nodes for the next refresh. Probing serves only to
            # remove outdated registration files. Without this rule, many nodes that start together would each probe all
            # the others.
            if not all(vacant):
                break
        self.has_older_local_node = any(map(self._is_older, others.values()))
        return [connectable_endpoint(entry.endpoint) for entry in self._choose(others.values(), known)]

    def _is_older(self, entry: NodeEntry) -> bool:
        return (entry.boot, entry.node) < (self._boot, self._node)

    def _choose(self, entries: Iterable[NodeEntry], known: Collection[tuple[NodeId, int]]) -> list[NodeEntry]:
        """Choose the nodes on this host that receive join requests: the few oldest nodes, and a few random nodes."""
        # All new nodes contact the same oldest nodes, which keeps them from forming separate clusters.
        candidates = sorted(
            (entry for entry in entries if (entry.node, entry.boot) not in known),
            key=lambda entry: (entry.started_at_ms, entry.node),
        )
        # A few nodes are enough: only one node must accept the request, and each connection costs milliseconds of CPU
        # time. The random nodes help if the oldest nodes are stuck or run another version.
        rest = candidates[OLDEST_COUNT:]
        return candidates[:OLDEST_COUNT] + self._rng.sample(rest, min(RANDOM_COUNT, len(rest)))


def _without_starting_crowd(entries: list[NodeEntry]) -> list[NodeEntry]:
    """Leave out the nodes that have just started, except the oldest nodes. `entries` is sorted by age."""
    # The other nodes meet at the oldest ones. If they also contacted each other, each would admit some of the others
    # and announce that to all members, and the host would be too busy to answer any of them.
    now_s = time.time()
    starting = {entry.node for entry in entries[OLDEST_COUNT:] if abs(entry.started_at_ms / 1000 - now_s) < STARTING_S}
    return entries if len(starting) <= RANDOM_COUNT else [entry for entry in entries if entry.node not in starting]


def _host(endpoint: str) -> str:
    host, _ = split_endpoint(endpoint)
    return host
