"""The signals that stop a process.

On Windows, a process cannot catch its termination. It gets only Ctrl-C and Ctrl-Break, which the console sends to all
of its processes.
"""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Generator

if sys.platform == "win32":
    TERMINATION = signal.SIGBREAK
    STOP_SIGNALS = (signal.SIGINT, signal.SIGBREAK, signal.SIGTERM)
else:
    TERMINATION = signal.SIGTERM
    """The signal with which another program asks a process to stop. Without a handler, no exit function runs."""
    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
    """The signals that request a graceful stop. SIGTERM is last: once its handler is visible, all are installed."""

CTRL_C_ENDINGS = ("died with <Signals.SIGINT: 2>.", "exit status 130.", f"exit status {0xC000013A}.")
"""How the message of a `CalledProcessError` ends if Ctrl-C has ended a command, a shell, or a program on Windows."""


def worker_stop_signals() -> tuple[signal.Signals, ...]:
    """Return `STOP_SIGNALS`, preceded by SIGHUP if that would kill this process. `nohup` ignores SIGHUP."""
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        return (signal.SIGHUP, *STOP_SIGNALS)
    return STOP_SIGNALS


def exit_by(number: int) -> None:
    """End this process at once, with the exit status that a shell reports for the signal."""
    if sys.platform == "win32" or os.getpid() == 1:  # The default action of a signal does not terminate process 1.
        os._exit(128 + number)
    else:
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)


def treat_ctrl_break_as_ctrl_c() -> None:
    """Make Ctrl-Break raise `KeyboardInterrupt` instead of killing the process. This works only in the main thread."""
    if sys.platform == "win32" and threading.current_thread() is threading.main_thread():
        if signal.getsignal(signal.SIGBREAK) is signal.SIG_DFL:
            signal.signal(signal.SIGBREAK, signal.default_int_handler)


def pass_on_stop(child: subprocess.Popen[bytes]) -> None:
    """Ensure that the stop signal which this process has received also reaches a child, without killing the child."""
    if sys.platform != "win32":  # There, the console has sent it already, and `terminate` kills.
        child.terminate()


def start_stoppable(command: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
    """Start a child that shares this process's terminal, and that `request_stop` can stop."""
    if sys.platform == "win32":  # Ctrl-Break can be sent only to a whole group.
        return subprocess.Popen(command, env=variables, creationflags=subprocess.CREATE_NEW_PROCESS_GROUP)
    return subprocess.Popen(command, env=variables)


def request_stop(child: subprocess.Popen[bytes]) -> None:
    """Ask a child from `start_stoppable` to stop gracefully, unless it has exited."""
    if sys.platform == "win32":
        if child.poll() is None:
            child.send_signal(signal.CTRL_BREAK_EVENT)
    else:
        child.terminate()


def has_alarm() -> bool:
    """Return whether this process has set an alarm signal."""
    return sys.platform != "win32" and signal.getitimer(signal.ITIMER_REAL)[0] > 0


@contextlib.contextmanager
def cpu_time_limit(limit_s: float) -> Generator[Callable[[], None]]:
    """Yield a function that renews a limit on CPU time. At the limit, the process prints its stacks and ends.

    There is no limit on Windows, which has no such timer, or while a profiler uses the timer.
    """
    if sys.platform != "win32":
        if signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL and not any(signal.getitimer(signal.ITIMER_VIRTUAL)):
            import faulthandler  # Imported late: most nodes run in a web server.

            def renew() -> None:
                signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)

            faulthandler.register(signal.SIGVTALRM, file=2, chain=True)
            renew()
            try:
                yield renew
            finally:
                signal.setitimer(signal.ITIMER_VIRTUAL, 0)
                faulthandler.unregister(signal.SIGVTALRM)
            return
    yield lambda: None


def raise_if_from_handler(error: Exception) -> None:
    """Raise `error` again if a signal handler has raised it, for example at a timeout of the application.

    A handler can interrupt any code, so call this first in a broad `except` that runs in the application's thread.
    """
    trace = error.__traceback__
    while trace is not None and (inner := trace.tb_next) is not None:
        # Python passes the interrupted frame to the handler.
        for value in inner.tb_frame.f_locals.values():
            if value is trace.tb_frame or (type(value) is tuple and value and value[-1] is trace.tb_frame):
                raise error
        trace = inner
