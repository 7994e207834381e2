"""The ids of the large payloads that one node or client has in memory.

A payload gets a random id where it first appears, and keeps that id in every process and journal that it reaches. A
process that already has an id does not fetch the payload again, and a journal does not write it again.

Payloads are recognized by object identity, because hashing their contents would take as long as sending them. The core
therefore passes large `bytes` objects on without copying them.
"""

from __future__ import annotations

import os
import sys
import threading
import time

from zhero._model.codec.large_values import ID_BYTES
from zhero._model.schema.limits import MIB
from zhero._system.lazy_dataclass import dataclass

EXPECTED_S = 30.0
"""How long a payload is kept for a peer that is expected to fetch it or to refer to it."""
USED_S = 1.0
"""How long a payload is kept after its expected use."""
IDLE_S = 600.0
"""How long a payload keeps its id while it is stored but not sent or written."""
CACHED_MAX_BYTES = 512 * MIB
"""The maximum total size of the payloads that nothing but the registry refers to.

The oldest is dropped first, and transferred again if it is needed.
"""
_SWEEP_INTERVAL_S = 0.1
"""The minimum time between two sweeps, for each thousand payloads."""


@dataclass(slots=True)
class _Entry:
    value: bytes
    keep_until_s: float
    has_file: bool = False


def _reference_count(entry: _Entry) -> int:
    return sys.getrefcount(entry.value)


# `bytes` has no weak references, so the reference count shows whether a job, a result or a message still uses a value.
_UNUSED_COUNT = _reference_count(_Entry(os.urandom(ID_BYTES), 0.0))


class PayloadRegistry:
    """A thread-safe, two-way mapping between payloads and their ids."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[bytes, _Entry] = {}  # by payload id, oldest first
        self._ids: dict[int, bytes] = {}  # `id()` of the value -> payload id
        self._sweep_at_s = 0.0

    def __len__(self) -> int:
        return len(self._entries)

    def id_of(self, value: bytes, keep_s: float = 0.0) -> bytes:
        """Return the id of a payload, and keep the payload for at least `keep_s` seconds."""
        with self._lock:
            payload_id = self._ids.get(id(value)) or os.urandom(ID_BYTES)
            self._add(payload_id, value, keep_s)
        self.sweep()
        return payload_id

    def find(self, value: bytes) -> bytes | None:
        """Return the id of a payload, or None if it has none."""
        return self._ids.get(id(value))

    def shared_id_of(self, value: bytes) -> bytes | None:
        """Return the id of a payload that was added with `has_file`, or None."""
        with self._lock:
            payload_id = self._ids.get(id(value))
            if payload_id is None or not self._entries[payload_id].has_file:
                return None
            self._add(payload_id, value, 0.0)
            return payload_id

    def add_created(self, payload_id: bytes, value: bytes) -> None:
        """Register a new shared payload. This takes no lock, because a signal handler may interrupt the caller."""
        self._entries[payload_id] = _Entry(value, time.monotonic(), has_file=True)
        self._ids[id(value)] = payload_id

    def add(self, payload_id: bytes, value: bytes, keep_s: float = 0.0, *, has_file: bool = False) -> bytes:
        """Register a payload that was received or read. Return the existing object if the id is already known.

        Args:
            has_file: Whether the payload is shared, and this process has written or verified its file.
        """
        with self._lock:
            is_new = payload_id not in self._entries
            value = self._add(payload_id, value, keep_s)
            self._entries[payload_id].has_file |= has_file and is_new
        self.sweep()
        return value

    def _add(self, payload_id: bytes, value: bytes, keep_s: float) -> bytes:
        entry = self._entries.setdefault(payload_id, _Entry(value, 0.0))
        entry.keep_until_s = max(entry.keep_until_s, time.monotonic() + keep_s)
        self._ids[id(entry.value)] = payload_id
        return entry.value

    def get(self, payload_id: bytes, keep_s: float) -> bytes | None:
        """Return a payload, or None if it is unknown. Unless something else uses it, it is dropped in `keep_s`."""
        with self._lock:
            entry = self._entries.get(payload_id)
            if entry is None:
                return None
            entry.keep_until_s = time.monotonic() + keep_s
            return entry.value

    def sweep(self) -> None:
        """Drop the payloads that are no longer needed."""
        now_s = time.monotonic()
        if now_s < self._sweep_at_s:
            return
        with self._lock:
            self._sweep_at_s = now_s + _SWEEP_INTERVAL_S * (1 + len(self._entries) // 1_000)
            cached_bytes = 0
            for payload_id, entry in reversed([*self._entries.items()]):
                if _reference_count(entry) > _UNUSED_COUNT:
                    is_needed = now_s < entry.keep_until_s + IDLE_S
                else:
                    is_needed = now_s < entry.keep_until_s and cached_bytes + len(entry.value) <= CACHED_MAX_BYTES
                    cached_bytes += len(entry.value) if is_needed else 0
                if not is_needed:
                    self._ids.pop(id(entry.value), None)
                    del self._entries[payload_id]
