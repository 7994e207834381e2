"""Collect the problems of a cluster, including those that only the local data directory shows."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from ..concurrency.blocking import in_thread
from ..core.schema.ids import NodeId
from ..errors import ConfigError
from ..runtime.inbox.files import Inbox
from ..runtime.journal.data_dir import DATABASE_FILE, WAL_FILE, unlocked_slots
from ..settings.fields import AUTO
from ..settings.resolve import Settings, resolve
from ..views.models import ClusterView
from ..views.problems import Problem, StrandedJobs, find_problems

if TYPE_CHECKING:
    from ..runtime.journal.orphans import JournalSummary

INBOX_STUCK_AFTER_S = 60
"""The age at which a call in the inbox counts as stuck. A running node reads the inbox every few seconds."""


async def collect_problems(hub: object, status: ClusterView) -> list[Problem]:
    """Return the problems in `status`, and those in the data directory of a node or a client."""
    settings = getattr(hub, "settings", None)  # The hub of a child process has no settings.
    if not isinstance(settings, Settings):
        return find_problems(status)
    members = [member.id for member in status.members if member.standing in ("alive", "suspect")]
    return find_problems(status, await in_thread("zhero-problems", partial(find_stranded_jobs, settings, members)))


def find_stranded_jobs(settings: Settings, members: Iterable[str]) -> StrandedJobs:
    """Look for jobs in the data directory that no node has taken. This call blocks.

    Args:
        members: The ids of the cluster's members. A replica of their jobs is not stranded.
    """
    return StrandedJobs(_stuck_calls(settings), dict(_unused_journals(settings, members)))


def _stuck_calls(settings: Settings) -> dict[Path, int]:
    data_dir = settings.possible_data_dir()
    if data_dir is None:
        return {}
    inbox, stuck_before_ns = Inbox(data_dir), time.time_ns() - INBOX_STUCK_AFTER_S * 1_000_000_000
    calls = sum(entry.called_at_ns < stuck_before_ns for entry in inbox.entries())
    return {inbox.folder: calls} if calls else {}


def _unused_journals(settings: Settings, members: Iterable[str]) -> Iterator[tuple[Path, int | None]]:
    alive = {NodeId(bytes.fromhex(member)) for member in members}
    # A configuration file or a directory that cannot be read must not hide the other problems.
    with contextlib.suppress(ConfigError, OSError):
        # Other or earlier nodes of the project may have used the default directory, even if this process does not.
        for root in settings.slots() or resolve(cluster=settings.cluster, data_dir=AUTO).slots():
            for folder in unlocked_slots(root):
                if (journal := _summarize(folder, _version_of(folder))).is_needed(alive):
                    yield folder, journal.jobs


def _version_of(folder: Path) -> tuple[tuple[int, int], ...]:
    stats = [file.stat() for file in (folder / DATABASE_FILE, folder / WAL_FILE) if file.exists()]
    # An inspection leaves an empty write-ahead log behind.
    return tuple((stat.st_mtime_ns, stat.st_size) for stat in stats if stat.st_size)


# The dashboard polls. Reading a journal each time would load the process, and keep a starting node from locking it.
@lru_cache(maxsize=256)
def _summarize(folder: Path, version: object) -> JournalSummary:
    from ..runtime.journal.orphans import inspect_journal  # Imported late: most commands need no database.

    return inspect_journal(folder)
