"""Collect the problems of a cluster, including those that only the local data directory shows."""

import contextlib
import time
from collections.abc import Collection, Iterable
from functools import partial
from pathlib import Path

from zhero._model.schema.ids import NodeId
from zhero._model.views.models import ClusterView
from zhero._model.views.problems import Problem, StrandedJobs, find_problems
from zhero._runtime.discovery.surroundings import LOCAL_DISK_HINT, network_warning
from zhero._runtime.settings.fields import AUTO
from zhero._runtime.settings.resolve import resolve
from zhero._runtime.settings.settings import Settings
from zhero._runtime.storage.inbox.files import COPIED_FOLDER, Inbox
from zhero._runtime.storage.journal.data_dir import (
    LOCATION_FILE,
    is_copy,
    is_in_use,
    last_holders,
)
from zhero._runtime.storage.moves import foreign_roots, journal_roots
from zhero._system.concurrency.blocking import in_thread
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import ConfigError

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
    alive = {NodeId(bytes.fromhex(member)) for member in members}
    stranded = StrandedJobs()
    # A configuration file or a directory that cannot be read must not hide the other problems.
    with contextlib.suppress(ConfigError, OSError):
        stranded.inboxes.update(_stuck_calls(settings))
        roots = journal_roots(settings)
        # Other or earlier nodes of the project may have used the default directory, even if this process does not.
        if not settings.has_default_folder:
            is_named = settings.origins["cluster"] != "default"
            settings = resolve(cluster=settings.cluster if is_named else None, data_dir=AUTO)
            roots += journal_roots(settings)
        for root in roots:
            for folder, jobs in _unused_journals(root, alive):
                stranded.journals[folder] = jobs
                if is_copy(folder):
                    stranded.remedies[folder] = _copy_remedy(folder)
        _add_foreign_jobs(settings, stranded)
    return stranded


async def warn_about_data_dir(settings: Settings, folder: Path) -> None:
    """Log the risks of a starting node's data directory `folder`, and the jobs nearby that the node leaves alone."""
    if warning := network_warning(folder):
        LOG.warning("! %s: %s", warning, LOCAL_DISK_HINT)
    if foreign_roots(settings) or (folder.parent / COPIED_FOLDER).exists():
        stranded = StrandedJobs()
        with contextlib.suppress(OSError):
            await in_thread("zhero-problems", partial(_add_foreign_jobs, settings, stranded))
        for problem in find_problems(None, stranded):
            LOG.warning("! %s", problem.text)


def _add_foreign_jobs(settings: Settings, stranded: StrandedJobs) -> None:
    """Add the jobs that no node takes, because they may belong to another cluster."""
    inboxes = [Inbox(root, COPIED_FOLDER) for root in settings.slots()[:1]]
    for root, is_own in foreign_roots(settings).items():
        if is_in_use(root):
            continue
        inboxes.append(Inbox(root))
        for folder, jobs in _unused_journals(root, set()):
            stranded.journals[folder] = jobs
            stranded.remedies[folder] = _copy_remedy(folder) if is_own and is_copy(folder) else _export_remedy(root)
    for inbox in inboxes:
        if calls := len(inbox.entries()):
            stranded.inboxes[inbox.folder] = calls
            stranded.remedies[inbox.folder] = (
                "it was copied, or belongs to another cluster name. If no other cluster accepts these calls, move the "
                f"files to {Inbox(settings.slots()[0]).folder}; otherwise delete them"
            )


def _copy_remedy(folder: Path) -> str:
    return (
        "it was copied, restored or moved from another file system. If the original is gone for good, remove "
        f"{folder / LOCATION_FILE} and restart a node; otherwise delete {folder}"
    )


def _export_remedy(root: Path) -> str:
    import shlex  # Imported late: a node starts faster without it.

    return (
        f"it belongs to the cluster {root.name}. Start a node of that cluster, or move the jobs to this one with "
        f"`zhero export jobs.jsonl --data-dir {shlex.quote(str(root))}` and `zhero import jobs.jsonl`, and then "
        "delete that directory"
    )


def _stuck_calls(settings: Settings) -> dict[Path, int]:
    data_dir = settings.possible_data_dir()
    if data_dir is None:
        return {}
    inbox, stuck_before_ns = Inbox(data_dir), time.time_ns() - INBOX_STUCK_AFTER_S * 1_000_000_000
    calls = sum(entry.called_at_ns < stuck_before_ns for entry in inbox.entries())
    return {inbox.folder: calls} if calls else {}


def _unused_journals(root: Path, alive: Collection[NodeId]) -> Iterable[tuple[Path, int | None]]:
    if not last_holders([root]):
        return ()
    from zhero._runtime.storage.journal.orphans import unused_journals  # Imported late: most commands need no database.

    return unused_journals(root, alive)
