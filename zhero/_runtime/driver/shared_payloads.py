"""The connection between the network and the payload files that members of one data directory share.

`storage/journal/shared_files.py` describes the files, and `network/exchange.py` the frames that refer to them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zhero._core.engine.engine import Engine
from zhero._model.schema.members import Incarnation

if TYPE_CHECKING:
    from ..storage.journal.journal import Journal


class SharedPayloads:
    """The `SharedDirectory` of a node. Use it only on the node's event loop."""

    def __init__(self, engine: Engine, journal: Journal) -> None:
        self._engine, self._journal = engine, journal

    def includes(self, peer: Incarnation) -> bool:
        return self._engine.status.shares_directory_with(peer)

    def offers(self, payload_id: bytes) -> bool:
        return self._journal.shared.offers(payload_id)

    def fetch(self, payload_id: bytes, size_bytes: int) -> bytes | None:
        # A new file is in the kernel's cache. If reading blocks the loop all the same, the network is the better way.
        speed = self._journal.fetch_speed
        if not speed.is_fast:
            return None
        started_at_s = speed.now_s()
        value = self._journal.shared.fetch(payload_id, size_bytes)
        speed.record(started_at_s)
        return value
