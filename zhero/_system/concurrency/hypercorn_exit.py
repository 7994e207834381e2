"""Make a worker of hypercorn drain its nodes before SIGTERM ends it.

In a graceful stop, hypercorn sends SIGTERM to all other workers as soon as the first one has exited. They have no
handler for that signal, so their running jobs would be killed.
"""

import os
import signal
import sys
import threading

from . import program_exit
from .loaded_modules import loaded_module


def is_hypercorn_worker() -> bool:
    process = loaded_module("multiprocessing.process")
    return "hypercorn.config" in sys.modules and process is not None and process.parent_process() is not None


def drain_when_hypercorn_terminates() -> None:
    """In a worker of hypercorn, handle SIGTERM. This has an effect only in the main thread."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and is_hypercorn_worker() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle_signal)


def _handle_signal(number: int, frame: object) -> None:
    if program_exit.has_nodes():
        # In a thread, because a node may run on the event loop of the main thread.
        threading.Thread(target=_drain_and_repeat_signal, name="zhero-exit", daemon=True).start()
    else:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def _drain_and_repeat_signal() -> None:
    try:
        program_exit.stop_nodes()
    finally:
        os.kill(os.getpid(), signal.SIGTERM)
