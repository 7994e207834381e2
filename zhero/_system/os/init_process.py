"""Let a command act as the init process of a container.

Process 1 inherits every orphaned process, which remains a zombie until process 1 waits for it. A node cannot wait for
arbitrary children, because it would take the exit codes of the subprocesses of its jobs. The command therefore forks:
the child runs the node, and process 1 only forwards signals and reaps.
"""

import contextlib
import os
import signal
import sys
import threading
from typing import NoReturn

_FAULTS = {"SIGABRT", "SIGBUS", "SIGFPE", "SIGILL", "SIGSEGV", "SIGSYS", "SIGTRAP"}


def continue_below_init() -> None:
    """In process 1, fork and return only in the child. Call this before the program creates a node.

    The function does nothing if the program already has threads, which the child would lose.
    """
    if sys.platform != "linux" or os.getpid() != 1 or threading.active_count() > 1:
        return
    # Process 1 ignores a signal that has no handler, unless the signal is blocked.
    awaited = {number for number in signal.Signals if number.name not in _FAULTS}
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if child := os.fork():
        _act_as_init(child, awaited)
    signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _act_as_init(child: int, awaited: set[signal.Signals]) -> NoReturn:
    while True:
        number = signal.sigwait(awaited)
        if number != signal.SIGCHLD:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child, number)
            continue
        while (reaped := os.waitpid(-1, os.WNOHANG))[0]:
            if reaped[0] == child:
                code = os.waitstatus_to_exitcode(reaped[1])
                os._exit(code if code >= 0 else 128 - code)  # The kernel then kills the remaining processes.
