"""Find the jobs of a project that was moved, and leave those of a project that was copied.

    .zhero/<cluster>/project      records which project the directory belongs to

The default cluster name contains a hash of the project's path, so that a copy of a project never joins the original. A
moved project therefore has a new name too, and takes over the directory of its former name. Only a renamed directory
keeps its inode. After a move across file systems, zhero cannot know that the original is gone, and takes nothing.
"""

import contextlib
import json
import os
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import NamedTuple, cast

from zhero._system.diagnostics.logger import LOG
from zhero._system.os.files import sync_directory
from zhero._system.os.identity import lasting_directory_id
from zhero._system.os.locks import open_directory_lock, try_lock, unlock_and_close

from ..discovery.files import make_private_directory, write_atomically
from ..discovery.project import cluster_name, title_of_default_name
from ..settings.fields import JOURNAL_ROOT
from ..settings.process_kind import is_test
from ..settings.settings import Settings
from .inbox.files import COPIED_FOLDER, Inbox
from .journal.data_dir import has_original_slot, is_copied_root, is_in_use

PROJECT_FILE = "project"
LOCK_TIMEOUT_S = 2.0
LOCK_POLL_S = 0.01


class _Owner(NamedTuple):
    """The project that a cluster's directory belongs to.

    Attributes:
        subpath: The project's path below the directory that holds `.zhero`, which several projects can share.
        identity: The device and inode of that directory.
        has_default_name: Whether the cluster name was derived from `path`.
        lasting_id: The id of the directory that holds `.zhero`, if the system has one. Unlike `identity`, it survives a
            reboot. The files of zhero 0.4.0 lack it.
    """

    path: str
    subpath: str
    identity: str
    has_default_name: bool
    lasting_id: str | None = None

    def has_same_root(self, other: _Owner) -> bool:
        return self.identity == other.identity or (self.lasting_id is not None and self.lasting_id == other.lasting_id)

    def may_be(self, this: _Owner, *, is_inside: bool) -> bool:
        """Return whether this may be the running project. If `is_inside`, no other project has the directory."""
        return self.subpath == this.subpath and (is_inside or self.has_same_root(this))

    def has_moved(self, *, is_inside: bool, has_same_title: bool) -> bool:
        # A new directory can get the inode of a deleted one, so outside of the project that proves too little.
        return is_inside or (has_same_title and not os.path.exists(self.path))


def journal_roots(settings: Settings) -> list[Path]:
    """Return the directories whose numbered journals this project's nodes recover."""
    return [*settings.slots(), *moved_roots(settings)]


def moved_roots(settings: Settings) -> list[Path]:
    """Return the directories that this project used before it was moved or renamed."""
    return [root for root, is_own in _neighbours(settings) if is_own and has_original_slot(root)]


def foreign_roots(settings: Settings) -> dict[Path, bool]:
    """Return the directories that this project may have used, but whose jobs its nodes leave alone.

    The value is True for a directory that the nodes would use if it were not a copy.
    """
    return {root: is_own for root, is_own in _neighbours(settings) if not (is_own and has_original_slot(root))}


def settle_data_dir(settings: Settings) -> None:
    """Bring the project's data directory up to date after a move or a copy. Call this before using the directory."""
    root = settings.data_dir
    if root is None or not settings.has_default_folder or not (moved_roots(settings) or is_copied_root(root)):
        return
    try:
        with _exclusively(root.parent):
            if is_copied_root(root):  # The original accepts the calls in the inbox too.
                _move_calls(Inbox(root), Inbox(root, COPIED_FOLDER))
            for former in moved_roots(settings):
                _take_over(former, root)
    except OSError as error:
        LOG.warning("! cannot update the data directory of a moved or copied project path=%s error=%s", root, error)


def record_owner(settings: Settings, root: Path) -> None:
    """Record in `root` that it belongs to this project."""
    with contextlib.suppress(OSError):  # The disk may be full.
        if (owner := _this_project(settings)) != _read_owner(root):
            write_atomically(root / PROJECT_FILE, json.dumps(owner._asdict()))


def _take_over(former: Path, root: Path) -> None:
    """Move the contents of `former` to `root`. `lock_free_slot` moves the journals that this function leaves."""
    if is_in_use(former):
        LOG.warning(
            "! the project was moved while nodes were running path=%s: they remain a separate cluster, so schedules "
            "run twice. Restart them; their jobs are recovered when they stop",
            former,
        )
    elif not os.path.exists(root):
        former.rename(root)  # This keeps the inbox and the history too.
        sync_directory(root.parent)
        LOG.info("· the project was moved, and keeps its jobs from=%s to=%s", former, root)
    _move_calls(Inbox(former), Inbox(root))


def _move_calls(source: Inbox, target: Inbox) -> None:
    for entry in source.entries():
        make_private_directory(target.folder, parents=True)
        (source.folder / entry.name).rename(target.folder / entry.name)


@contextlib.contextmanager
def _exclusively(folder: Path) -> Generator[None]:
    """Lock a directory, so that workers that start together do not mistake each other for running nodes."""
    descriptor, deadline = open_directory_lock(folder), time.monotonic() + LOCK_TIMEOUT_S
    try:
        with contextlib.suppress(OSError):  # A network file system cannot lock a directory.
            while not try_lock(descriptor) and time.monotonic() < deadline:
                time.sleep(LOCK_POLL_S)
        yield
    finally:
        unlock_and_close(descriptor)


def _neighbours(settings: Settings) -> Iterator[tuple[Path, bool]]:
    """Yield the directories of other cluster names that this project may have had, and whether that is certain."""
    root = settings.data_dir
    if root is None or not settings.has_default_folder or is_test():
        return
    try:
        names, this = sorted(os.listdir(root.parent)), _this_project(settings)
    except OSError:
        return
    deployment, known = settings.project.deployment, settings.slots()
    # A state directory, a link or a volume can be shared with a copy of the project.
    is_inside = root.parent == deployment.root / JOURNAL_ROOT and not _is_link_or_volume(root.parent)
    own_title = title_of_default_name(settings.project.cluster(settings.title))
    for folder in [root.parent / name for name in names]:
        if folder in known or not os.path.isdir(folder):
            continue
        owner, has_own_title = _read_owner(folder), title_of_default_name(folder.name) == own_title
        if owner is None:  # zhero 0.3.0 and earlier recorded no owner.
            is_related = is_inside and this.subpath == "."
            was_own = has_own_title or _is_named_for_sibling(folder, deployment.path)
        else:
            is_related = owner.may_be(this, is_inside=is_inside)
            was_own = owner.has_moved(is_inside=is_inside, has_same_title=has_own_title) and owner.has_default_name
        if is_related or has_own_title:
            yield folder, is_related and was_own and this.has_default_name


def _is_link_or_volume(folder: Path) -> bool:
    return os.path.islink(folder) or os.path.ismount(folder)


def _is_named_for_sibling(folder: Path, project: Path) -> bool:
    """Return whether a folder has the default cluster name of a directory beside the project, as after a rename."""
    title = title_of_default_name(folder.name)
    return title is not None and folder.name == cluster_name(title, project.parent / title)


def _this_project(settings: Settings) -> _Owner:
    deployment = settings.project.deployment
    root_stat, subpath = deployment.root.stat(), deployment.path.relative_to(deployment.root)
    has_default_name = settings.origins["cluster"] == "default" and not is_test()
    identity = f"{root_stat.st_dev} {root_stat.st_ino}"
    return _Owner(str(deployment.path), str(subpath), identity, has_default_name, lasting_directory_id(deployment.root))


def _read_owner(root: Path) -> _Owner | None:
    try:
        record: object = json.loads((root / PROJECT_FILE).read_bytes())
    except OSError, ValueError, RecursionError:
        return None
    match record:
        case {"path": str(path), "subpath": str(subpath), "identity": str(identity), "has_default_name": bool(flag)}:
            lasting_id = cast("dict[str, object]", record).get("lasting_id")
            return _Owner(path, subpath, identity, flag, lasting_id if isinstance(lasting_id, str) else None)
        case _:
            return None
