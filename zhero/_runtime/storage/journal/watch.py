"""The check that a running node's journal is still in its directory. `location.py` describes what follows if not."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zhero._core.engine.engine import Engine
    from zhero._model.schema.effects import Effect

    from .journal import Journal
    from .location import JournalLocation


class JournalWatch:
    """The component that makes the engine write a missing journal again. Use it only on the node's event loop.

    Args:
        location: None if the journal cannot be written again, because it belongs to a stopped node.
    """

    def __init__(
        self, engine: Engine, journal: Journal, location: JournalLocation | None, warn: Callable[[str], None]
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._location = location
        self._warn = warn
        self._is_rewriting = self._has_moved = False

    def check(self, now_ms: int) -> list[Effect]:
        """Return the effects that write the journal again, if its files are gone."""
        if self._is_rewriting or self._journal.is_rewriting or self._journal.has_failed:
            return []
        if (files := self._journal.files).are_in_place():
            files.stamp()
            return []
        self._engine.disk.set_directory_id(0)
        if self._location is None:
            return []
        if not self._location.has_moved_with_project():
            self._is_rewriting = True
            return self._engine.disk.rewrite_journal(now_ms)
        if not self._has_moved:
            self._has_moved = True
            self._warn(f"! journal has moved with its project path={self._journal.folder}: restart this node there")
        return []

    def on_rewritten(self) -> None:
        """Record that the journal has the node's whole state again."""
        assert self._location is not None
        self._engine.disk.set_directory_id(self._location.directory_id())
        if not self._is_rewriting:  # The journal has been repaired after a failure.
            return
        self._is_rewriting = self._has_moved = False
        self._warn(
            f"! journal was deleted or replaced, and has been written again path={self._journal.folder}: the "
            "journals of nodes that are not running cannot be restored; keep clean-up scripts and deploys away from it"
        )
