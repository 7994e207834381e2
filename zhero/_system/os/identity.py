"""Values that identify the running system, this process's container, and a directory."""

import contextlib
import os
import sys
from hashlib import blake2b
from pathlib import Path
from typing import Literal

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_UUID_BYTES = 16


def boot_id() -> bytes | None:
    """Return a random id that changes whenever the operating system boots. Windows has none."""
    if sys.platform == "win32":
        return None
    try:
        return BOOT_ID.read_bytes().strip() or None
    except OSError:
        return _sysctl_text(b"kern.bootsessionuuid") if sys.platform == "darwin" else None


def machine_id() -> int:
    """Return a number that all processes and containers of this running system share, or 0 if it is unknown."""
    return 0 if (boot := boot_id()) is None else int.from_bytes(blake2b(boot, digest_size=6).digest())


def namespace(kind: Literal["pid", "net"]) -> str | None:
    """Return a name that only the processes in this namespace have in common, or "" on a system without namespaces."""
    if sys.platform != "linux":
        return ""
    try:
        return os.readlink(f"/proc/self/ns/{kind}")
    except OSError:
        return None


def lasting_directory_id(folder: Path) -> str | None:
    """Return an id that a directory keeps when it is renamed and when the system reboots, and that a copy lacks.

    A device number and a host name do not last: macOS numbers its volumes at each boot, and takes its name from the
    network. The id needs the directory's time of creation, which Python cannot read on Linux.

    Raises:
        OSError: The directory cannot be examined.
    """
    status = folder.stat()
    created_at_s: float = getattr(status, "st_birthtime", 0)
    if created_at_s <= 0:  # The file system does not store it.
        return None
    # A clone of the whole disk has the same inodes and times, but usually runs on other hardware.
    hardware = _hardware_id() if sys.platform == "darwin" else None
    return " ".join(str(part) for part in (status.st_ino, created_at_s, hardware) if part is not None)


def _sysctl_text(name: bytes) -> bytes | None:
    with contextlib.suppress(ImportError, AttributeError):  # Python can be built without ctypes.
        import ctypes

        text = ctypes.create_string_buffer(256)
        size = ctypes.c_size_t(len(text))
        if ctypes.CDLL(None).sysctlbyname(name, text, ctypes.byref(size), None, ctypes.c_size_t(0)) == 0:
            return text.value or None
    return None


def _hardware_id() -> str | None:
    with contextlib.suppress(ImportError, AttributeError):
        import ctypes

        uuid, timeout = ctypes.create_string_buffer(_UUID_BYTES), (ctypes.c_long * 2)(1, 0)  # one second
        if ctypes.CDLL(None).gethostuuid(uuid, timeout) == 0:
            return uuid.raw.hex()
    return None
