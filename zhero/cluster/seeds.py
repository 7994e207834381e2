"""Find the *seeds*: the endpoints to which a node sends join requests.

If the `join` setting is given, its host names are resolved on every refresh, because a name (such as a headless
Kubernetes service) can have many changing addresses. Otherwise the seeds come from the runtime directory. Entries of
unknown nodes are probed, and removed if the connection is refused, which means that their node was killed.

The seeds are refreshed often just after startup, when many nodes may start together, and then every
`REFRESH_INTERVAL_S`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Collection, Iterable, Sequence
from random import Random

from ..core.schema.values import NodeId
from .addresses import NEARBY_S, all_vacant, resolve
from .directory import Entry, nearby
from .meeting import Meeting

LOOK_AFTER_S = (0.5, 1.0, 2.0)
LOOK_EVERY_S = 5.0
UNRESOLVED_WARN_S = 30.0
"""A service name often resolves only after its first node is ready, so a new name gets this long before a warning."""
SEEDS_MAX_COUNT = 1_000
TRIED_AT_ONCE = 8
"""Number of entries that are probed concurrently.

If a batch has a live node, the remaining entries wait for the next refresh. Probing is only cleanup, and when many
nodes start together each would otherwise probe all the others.
"""
OLDEST_COUNT, CHANCE_COUNT = 4, 4
"""Numbers of the oldest and of random local nodes to use as seeds.

A connection costs milliseconds of CPU, and one node that accepts the join is enough. The random ones help if the oldest
are stuck or run another version.
"""
SOUND_S = 30.0
"""Time during which an entry that did not refuse a probe is not probed again."""


class Seeds:
    """The seeds of one node.

    Args:
        join: The configured endpoints, which may have host names. If empty, the runtime directory is used.
        node: This node's id.
        boot: This node's boot time.
    """

    def __init__(
        self, join: Sequence[str], meeting: Meeting, node: NodeId, boot: int, logger: logging.Logger, rng: Random
    ) -> None:
        self._join = join
        self._meeting = meeting
        self._node = node
        self._boot = boot
        self._log = logger
        self._rng = rng
        self._stood_for: dict[str, list[str]] = {}  # seed -> endpoints from its last successful lookup
        self._sound: dict[tuple[NodeId, int], float] = {}  # (node, boot) -> time of the last probe that was not refused
        self._warned: set[str] = set()  # seeds whose lookup failure has been logged
        self._warn_at = time.monotonic() + UNRESOLVED_WARN_S
        self._has_looked = False
        self.has_elder = False  # whether the last refresh found a local node that started earlier

    async def look(self, known: Collection[tuple[NodeId, int]]) -> list[str]:
        """Return the current seed endpoints, with host names resolved.

        Args:
            known: The node id and boot time of each live member. Their entries are not probed.
        """
        found = await self._named() if self._join else await self._neighbours(known)
        self._has_looked = True
        return list(dict.fromkeys(found))[:SEEDS_MAX_COUNT]

    async def _named(self) -> list[str]:
        found: list[str] = []
        for seed in self._join:
            try:
                self._stood_for[seed] = await resolve(seed)
                self._warned.discard(seed)
            except OSError as error:
                if seed not in self._stood_for and time.monotonic() < self._warn_at:
                    if not self._has_looked:
                        self._log.info("· seed %s does not resolve yet (%s); retrying", seed, error)
                elif seed not in self._warned:
                    self._warned.add(seed)
                    self._log.warning("! seed %s does not resolve (%s); still retrying", seed, error)
            found += self._stood_for.get(seed, [])
        return found

    async def _neighbours(self, known: Collection[tuple[NodeId, int]]) -> list[str]:
        others = {(it.node, it.boot): it for it in self._meeting.entries() if it.node != self._node}
        now = time.monotonic()
        self._sound = {key: at for key, at in self._sound.items() if key in others and now - at < SOUND_S}
        strangers = [entry for key, entry in others.items() if key not in known and key not in self._sound]
        # Startup waits for the first refresh, so end it as soon as an older node answers. Nodes that have not answered
        # by then remain seeds, and are probed in the next refresh.
        enough = [] if self._has_looked else [entry.endpoint for entry in strangers if self._is_elder(entry)]
        for first in range(0, len(strangers), TRIED_AT_ONCE):
            batch = strangers[first : first + TRIED_AT_ONCE]
            vacant = await all_vacant([entry.endpoint for entry in batch], NEARBY_S, enough)
            for entry, is_gone in zip(batch, vacant, strict=True):
                if is_gone:
                    self._meeting.remove_stale(entry)
                    del others[entry.node, entry.boot]
                elif is_gone is not None:
                    self._sound[entry.node, entry.boot] = now
            if not all(vacant):
                break
        self.has_elder = any(map(self._is_elder, others.values()))
        return [nearby(entry.endpoint) for entry in self._chosen(others.values(), known)]

    def _is_elder(self, entry: Entry) -> bool:
        return (entry.boot, entry.node) < (self._boot, self._node)

    def _chosen(self, entries: Iterable[Entry], known: Collection[tuple[NodeId, int]]) -> list[Entry]:
        """Choose a few random entries and the oldest ones. All nodes choose the oldest, so they form one cluster."""
        strangers = sorted((it for it in entries if (it.node, it.boot) not in known), key=lambda it: (it.boot, it.node))
        rest = strangers[OLDEST_COUNT:]
        return strangers[:OLDEST_COUNT] + self._rng.sample(rest, min(CHANCE_COUNT, len(rest)))
