"""Remove erased jobs from the files of an inbox."""

import contextlib
import time
from collections.abc import Generator

from zhero._model.codec.encodings import WireError
from zhero._model.rules.erasures import Erasures
from zhero._system.os.files import remove, sync_directory
from zhero._system.os.locks import open_directory_lock, try_lock, unlock_and_close

from .files import Inbox, InboxEntry
from .record import unpack_record

LOCK_TIMEOUT_S = 10.0
LOCK_POLL_S = 0.05
ABANDONED_S = 10.0
"""The age from which a file that is only partly written belongs to a writer that was killed."""


def erase_from_inbox(inbox: Inbox, erasures: Erasures) -> list[str]:
    """Remove the erased jobs from an inbox, and return the reasons why some may remain. This function blocks.

    Raises:
        OSError: The directory cannot be listed or synced.
    """
    if not (erasures and inbox.folder.exists()):
        return []
    problems: list[str] = []
    latest_ms = max([it.moment_ms for it in (*erasures.by_tags.values(), *erasures.by_job.values())])
    for file in [*inbox.folder.iterdir()]:
        entry = InboxEntry.of_file(file.name)
        if entry is None or entry.called_at_ns // 1_000_000 > latest_ms:
            continue
        try:
            if file.name == entry.name:
                problems += _erase_from_entry(inbox, entry, erasures)
            elif _is_unwanted(file.read_bytes(), file.stat().st_mtime, entry, erasures):
                remove(file)
        except FileNotFoundError:  # Another process has submitted, erased or renamed the file.
            pass
        except (OSError, WireError) as error:
            problems.append(f"cannot check or change {file}: {error}")
    sync_directory(inbox.folder)
    return problems


def _erase_from_entry(inbox: Inbox, entry: InboxEntry, erasures: Erasures) -> list[str]:
    call = inbox.read(entry)
    if (kept := erasures.rest_of(call, entry.called_at_ns // 1_000_000)) is None:
        inbox.remove([entry], syncs=False)
    elif kept is not call:
        with _locked(inbox):  # Two nodes with different erasures would each restore what the other has removed.
            if (kept := erasures.rest_of(inbox.read(entry), entry.called_at_ns // 1_000_000)) is None:
                inbox.remove([entry], syncs=False)
            else:
                inbox.replace(entry, kept)
    elif any(erasures.removes(entry.job, step.carried, entry.called_at_ns // 1_000_000) for step in call.steps):
        return [f"only some steps of the workflow in {inbox.folder / entry.name} are erased"]
    return []


def _is_unwanted(record: bytes, written_at_s: float, entry: InboxEntry, erasures: Erasures) -> bool:
    """Return whether to remove a temporary file. Its call has not been accepted."""
    try:
        call = unpack_record(record)
    except WireError:
        return written_at_s < time.time() - ABANDONED_S
    return erasures.rest_of(call, entry.called_at_ns // 1_000_000) is not call


@contextlib.contextmanager
def _locked(inbox: Inbox) -> Generator[None]:
    descriptor, deadline_s = open_directory_lock(inbox.folder), time.monotonic() + LOCK_TIMEOUT_S
    try:
        while not try_lock(descriptor):
            if time.monotonic() >= deadline_s:
                raise TimeoutError("another node is reading the inbox")
            time.sleep(LOCK_POLL_S)
        yield
    finally:
        unlock_and_close(descriptor)
