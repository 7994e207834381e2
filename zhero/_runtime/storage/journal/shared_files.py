"""*Shared* payloads: large arguments that are written once for all journals of a data directory.

A caller writes the file before it appends its job to the intake. The payload's id contains the number of the journal's
slot, so a member finds the file, and keeps it with a hard link in its own journal. Each journal is therefore complete
by itself, and removes only its own links. `file_store.py` has the rules for syncing and removing the files.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from zhero._model.codec.large_values import is_shared_id, new_shared_id, slot_of

from ...payload_registry import PayloadRegistry
from .data_dir import SLOTS_MAX_COUNT
from .file_store import FileStore
from .payload_format import original_path, read_foreign_payload


class SharedFiles:
    """The part of a journal's store that callers and the network use. Any thread may call its methods."""

    def __init__(self, store: FileStore, registry: PayloadRegistry) -> None:
        self._store, self._registry = store, registry
        name = store.folder.parent.name
        self._slot = int(name) if name.isdecimal() and int(name) < SLOTS_MAX_COUNT else None
        self._rng = Random()  # `os.urandom` would release the GIL.

    def create(self, value: bytes) -> bytes | None:
        """Write and pin the file of a new payload. Return its id, or None if the payload must be stored inline."""
        if not self._store.allows_late_sync or self._slot is None or self._registry.find(value) is not None:
            return None
        payload_id = new_shared_id(self._slot, self._rng)
        try:
            self._store.create(payload_id, value)
        except OSError:
            return None
        self._registry.add_created(payload_id, value)
        return payload_id

    @property
    def pinned_ids(self) -> list[bytes]:
        return self._store.pinned_ids

    def unpin(self, payload_ids: Iterable[bytes]) -> None:
        """Record that the intake no longer refers to these payloads."""
        self._store.unpin(payload_ids)

    def sync(self) -> None:
        """Sync the shared payloads, and no spool: the journal may be appending to that."""
        self._store.sync(is_shared_id)

    def offers(self, payload_id: bytes) -> bool:
        """Return whether a member will probably find the file of a payload in this journal."""
        return is_shared_id(payload_id) and slot_of(payload_id) == self._slot and self._store.is_used(payload_id)

    def fetch(self, payload_id: bytes, size_bytes: int) -> bytes | None:
        """Read a payload from the journal of the member that has created it. Return None if that fails."""
        if self._slot is None:
            return None
        value = read_foreign_payload(original_path(self._store.folder, payload_id), payload_id, size_bytes)
        return None if value is None else self._registry.add(payload_id, value, has_file=True)
