"""Forks: whether zhero may fork, and hooks for the forks of other code. No process forks on Windows."""

import contextlib
import os
import signal
import stat
import sys
import threading
from collections.abc import Callable, Collection

CAN_FORK = sys.platform == "linux"
"""Whether child processes are forked. On macOS, system libraries can crash in a forked process."""

_PR_SET_PDEATHSIG = 1


def call_in_forked_children(function: Callable[[], object]) -> None:
    """Call a function in each process that is forked from this one."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def reset_signals_in_forked_children(reset: Callable[[], object], affected: Callable[[], Collection[int]]) -> None:
    """Call `reset` in each forked process. A signal that `affected` names before the fork waits until that is done."""
    if sys.platform != "win32":
        forking = threading.local()

        def block() -> None:
            if numbers := affected():
                forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

        def unblock() -> None:
            if (mask := vars(forking).pop("mask", None)) is not None:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

        os.register_at_fork(after_in_child=reset)
        os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


def signal_at_parent_exit(number: int, parent: int) -> None:
    """On Linux, ask the kernel to send a signal when the parent exits. This works even if a job holds the GIL."""
    if sys.platform == "linux":
        import ctypes  # imported late: the node does not need it

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:  # the parent exited before the `prctl` call
        os._exit(1)


# --- fork safety ------------------------------------------------------------------------------------------------------
# Decide whether the fork server can still fork after it has imported the program.
#
# A fork copies no threads, and all children would share each open connection and each file position.


def open_descriptors() -> set[int]:
    """Return the open file descriptors of this process. Without /proc, the result is empty."""
    try:
        names = os.listdir("/proc/self/fd")
    except OSError:
        return set()
    return {int(name) for name in names if os.path.lexists(f"/proc/self/fd/{name}")}  # not that of the listing


def find_obstacle(descriptors_before: Collection[int]) -> str:
    """Return why this process must not fork, or "". `descriptors_before` were open before the program's import."""
    for thread in threading.enumerate():
        if thread is not threading.current_thread():
            return f"importing the program starts the thread {thread.name!r}"
    for descriptor in sorted(open_descriptors().difference(descriptors_before)):
        if not _can_be_shared(descriptor):
            return f"importing the program opens {os.readlink(f'/proc/self/fd/{descriptor}')}"
    if _thread_count() > 1:
        # Some libraries, such as OpenBLAS, stop their threads at a fork and start them again on demand.
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)
        if _thread_count() > 1:
            return "importing the program starts a thread in a native library"
    return ""


def _can_be_shared(descriptor: int) -> bool:
    import fcntl  # imported late: Windows does not have it

    target = os.fstat(descriptor)
    if any(os.path.samestat(target, other) for other in _shared_files()):
        return True
    is_log_file = stat.S_ISREG(target.st_mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
    return bool(is_log_file)


def _shared_files() -> list[os.stat_result]:
    found: list[os.stat_result] = []
    for file in (1, 2, os.devnull, "/dev/urandom"):
        with contextlib.suppress(OSError):
            found.append(os.stat(file))
    return found


def _thread_count() -> int:
    return len(os.listdir("/proc/self/task"))
