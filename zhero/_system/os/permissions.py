"""Who owns a file, and who else can access it.

On Windows, that depends on access control lists, which zhero does not read. No file is then known to be foreign or open
to others. A user's profile, which contains the temporary directory, is private by default.
"""

import os
import sys

OTHERS_ACCESS, OTHERS_WRITE, ALL_USERS_READ, ALL_USERS_WRITE = 0o077, 0o022, 0o004, 0o002
"""The kinds of access for `is_open_to`. "Others" include the members of the file's group."""


def user_id() -> int | None:
    """Return the id of the user whose permissions this process has, or None if files have no known owner."""
    if sys.platform == "win32":
        return None
    return os.geteuid()


def has_other_owner(status: os.stat_result) -> bool:
    """Return whether a file is known to belong to another user."""
    return user_id() not in (None, status.st_uid)


def is_open_to(status: os.stat_result, access: int) -> bool:
    """Return whether a file is known to allow this kind of access."""
    return sys.platform != "win32" and bool(status.st_mode & access)


def is_on_read_only_mount(descriptor: int) -> bool:
    """Return whether an open file is known to be on a read-only mount, where its mode cannot be changed."""
    return sys.platform != "win32" and bool(os.fstatvfs(descriptor).f_flag & os.ST_RDONLY)


def close_to_others(descriptor: int) -> None:
    """Give an open file the mode 0600 if others can access it."""
    if sys.platform != "win32" and is_open_to(os.fstat(descriptor), OTHERS_ACCESS):
        os.fchmod(descriptor, 0o600)
