"""Forks: whether zhero may fork, and hooks for the forks of other code. No process forks on Windows."""

import os
import signal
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
