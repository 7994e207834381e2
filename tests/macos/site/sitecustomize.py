"""Make a Python process on Linux look like one on macOS. Python imports this module if its directory is on PYTHONPATH.

Only zhero, its tests and `multiprocessing` see the platform "darwin". Other libraries must keep working with the real
kernel.
"""

import ctypes
import errno
import fcntl
import functools
import os
import resource
import shutil
import socket
import sys
import time

DECEIVED_PACKAGES = ("zhero", "tests", "bench", "examples", "multiprocessing")
MISSING_DIRECTORIES = ("/proc/", "/sys/", "/dev/shm/", "/run/")
MISSING_NAMES = {
    os: "eventfd fdatasync getxattr memfd_create O_PATH O_TMPFILE pidfd_open pipe2 posix_fadvise posix_fallocate "
    "sched_getaffinity sched_setaffinity sched_setscheduler setns unshare",
    resource: "prlimit RUSAGE_THREAD",
    socket: "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME pthread_getcpuclockid",
}
MISSING_PROGRAMS = {"ip", "nft", "nsenter", "systemd-analyze", "unshare"}
LOCAL_SOCKET_BUFFER_BYTES = 8 * 1024


def report_darwin() -> None:
    def missing_attribute(name: str) -> str:
        if name != "platform":
            raise AttributeError(f"module 'sys' has no attribute {name!r}")
        caller = str(sys._getframe(1).f_globals.get("__name__"))
        return "darwin" if caller.partition(".")[0] in DECEIVED_PACKAGES else "linux"

    del sys.platform
    sys.__getattr__ = missing_attribute


def require_existing(path: object) -> None:
    if isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(MISSING_DIRECTORIES):
        frame = sys._getframe()
        while frame is not None and not str(frame.f_globals.get("__name__")).startswith("psutil"):
            frame = frame.f_back
        if frame is None:  # On a Mac, psutil gets the same facts from the kernel.
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))


def hide_directories() -> None:
    def audit(event: str, arguments: tuple[object, ...]) -> None:
        if event in ("open", "os.listdir", "os.scandir"):
            require_existing(arguments[0])

    def checked(function, path, *arguments, **options):
        require_existing(path)
        return function(path, *arguments, **options)

    sys.addaudithook(audit)
    for original in (os.stat, os.lstat, os.readlink):  # These raise no audit event.
        replacement = _Builtin(functools.partial(checked, original), original.__name__)
        setattr(os, original.__name__, replacement)
        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in supported:
                supported.add(replacement)


class _Builtin:
    """A callable that, like a built-in function, does not become a method when a class stores it."""

    def __init__(self, function, name: str) -> None:
        self._function, self.__name__ = function, name

    def __call__(self, *arguments, **options):
        return self._function(*arguments, **options)


def remove_names() -> None:
    for module, names in MISSING_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)
        if hasattr(module, "__all__"):
            module.__all__ = [name for name in module.__all__ if hasattr(module, name)]
    if hasattr(os, "process_cpu_count"):  # Linux's version calls `sched_getaffinity`.
        os.process_cpu_count = os.cpu_count
    which = shutil.which
    shutil.which = lambda name, *rest, **options: None if name in MISSING_PROGRAMS else which(name, *rest, **options)


def add_names() -> None:
    fcntl.F_FULLFSYNC = 51  # Linux rejects it, as some file systems of macOS do.
    # `stat` has no such time on Linux. This one also survives a rename, and differs in a copy.
    os.stat_result.st_birthtime = property(lambda status: 1e9 + status.st_ino % 1e8)


def add_boot_session() -> None:
    """Let the C library report `kern.bootsessionuuid`. Call this before /proc is hidden."""
    with open("/proc/sys/kernel/random/boot_id", "rb") as file:
        values = {b"kern.bootsessionuuid": file.read().strip().upper()}

    def sysctlbyname(library: ctypes.CDLL, name: bytes, text: ctypes.Array[ctypes.c_char], *_: object) -> int:
        text.value = values.get(name, b"")
        return 0 if name in values else -1

    ctypes.CDLL.sysctlbyname = sysctlbyname


def change_sizes() -> None:
    getrusage, socketpair = resource.getrusage, socket.socketpair

    def getrusage_in_bytes(who: int) -> resource.struct_rusage:
        user_s, system_s, peak_kib, *others = getrusage(who)
        return resource.struct_rusage((user_s, system_s, 1024 * peak_kib, *others))

    def small_socketpair(*arguments, **options) -> tuple[socket.socket, socket.socket]:
        ends = socketpair(*arguments, **options)
        for end in ends:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOCAL_SOCKET_BUFFER_BYTES // 2)  # Linux doubles it.
        return ends

    resource.getrusage, socket.socketpair = getrusage_in_bytes, small_socketpair


report_darwin()
add_boot_session()
hide_directories()
remove_names()
add_names()
change_sizes()
