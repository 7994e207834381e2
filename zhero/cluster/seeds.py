"""Whom to knock at: the endpoints where other members may be found.

Either what a person has said (`join`), where a name may stand for many addresses (the headless service of a cluster
manager) and for others each time; or, with nothing said, the neighbours in the runtime directory. There an entry that
belongs to no known member is tried, and removed if the connect is refused: it was left behind by a kill. Of many only
the oldest are seeds, and some others. A node waits for its first look, so that one ends as soon as an older neighbour
has answered; those that are silent until then stay seeds, and are tried at the next look.

Both are looked at again: soon after the start, when many may start at once, then every `LOOK_EVERY_S` seconds.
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
"""Entries that are tried together. Where one of them is alive the rest is for the next look: it is only tidied up, and
when many start at once each would try all."""
OLDEST_COUNT, CHANCE_COUNT = 4, 4
"""So many neighbours are knocked at: a connection costs milliseconds of CPU, and one that lets a node in is enough. The
oldest may be of another version or stuck, so there are others."""
SOUND_S = 30.0
"""An entry that did not refuse is not tried again for so long."""


class Seeds:
    """The seeds of one node.

    Args:
        join: endpoints, also with names; empty: those in the directory.
        node, boot: the own id, and which start this is.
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
        self._stood_for: dict[str, list[str]] = {}  # seed -> what it stood for last
        self._sound: dict[tuple[NodeId, int], float] = {}  # node and boot -> when it did not refuse; bound: the entries
        self._warned: set[str] = set()  # bound: `join`
        self._warn_at = time.monotonic() + UNRESOLVED_WARN_S
        self._has_looked = False
        self.has_elder = False  # a neighbour was there at the last look that was started before this node

    async def look(self, known: Collection[tuple[NodeId, int]]) -> list[str]:
        """The endpoints as they are now, none with a name.

        Args:
            known: node and boot of members that are alive; their entries are not tried.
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
                    self._log.warning("! seed %s is not known (%s); it is looked up again", seed, error)
            found += self._stood_for.get(seed, [])
        return found

    async def _neighbours(self, known: Collection[tuple[NodeId, int]]) -> list[str]:
        others = {(it.node, it.boot): it for it in self._meeting.entries() if it.node != self._node}
        now = time.monotonic()
        self._sound = {key: at for key, at in self._sound.items() if key in others and now - at < SOUND_S}
        strangers = [entry for key, entry in others.items() if key not in known and key not in self._sound]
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
        """The oldest, at whom all others knock as well, so that one of them lets all in; and some by chance."""
        strangers = sorted((it for it in entries if (it.node, it.boot) not in known), key=lambda it: (it.boot, it.node))
        rest = strangers[OLDEST_COUNT:]
        return strangers[:OLDEST_COUNT] + self._rng.sample(rest, min(CHANCE_COUNT, len(rest)))
