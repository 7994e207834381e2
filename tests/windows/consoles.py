"""Run a program as in a terminal of its own, and press keys there."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Generator
from pathlib import Path

import zhero
from tests.support import processes
from tests.support.supervisor import ROOT, Process
from tests.support.waiting import PATIENCE_S, until_sync
from zhero._system.os.processes import exists

if sys.platform == "win32":
    from zhero._system.os.windows_processes import JobObject

_SEND_CONSOLE_EVENT = """
import ctypes, signal, sys
kernel = ctypes.windll.kernel32
signal.signal(signal.SIGINT, signal.SIG_IGN), signal.signal(signal.SIGBREAK, signal.SIG_IGN)
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1]))
sys.exit(0 if kernel.GenerateConsoleCtrlEvent(int(sys.argv[2]), 0) else 2)
"""
_BREAK_FILE = Path("ctrl-break")


class Console(Process):
    """A running Python program. Its output goes to the file `console.log`."""

    def __init__(self, *arguments: str) -> None:
        log = Path("console.log")
        log.write_bytes(b"")
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"}
        flags = getattr(subprocess, "CREATE_NO_WINDOW", 0)  # a new console that is not shown
        super().__init__("console", [sys.executable, *arguments], log, cwd=None, env=environment, creationflags=flags)
        self.process = self.popen
        if sys.platform == "win32":
            self._job = JobObject(self.popen.pid)

    def wait_for(self, text: str, count: int = 1) -> None:
        until_sync(lambda: self.output.count(text) >= count, f"the output lacks {text!r}", timeout_s=2 * PATIENCE_S)

    def press(self, key: str) -> None:
        """Send "ctrl-c" or "ctrl-break" to all processes of the console. On Unix, the latter stands for SIGTERM."""
        if sys.platform == "win32":
            event = signal.CTRL_C_EVENT if key == "ctrl-c" else signal.CTRL_BREAK_EVENT
            command = [sys.executable, "-c", _SEND_CONSOLE_EVENT, str(self.popen.pid), str(int(event))]
            if (code := subprocess.run(command, check=False).returncode) == 2 and key == "ctrl-break":
                _BREAK_FILE.touch()  # Wine cannot send this event; see `imitate_ctrl_break`.
            else:
                assert code == 0
        else:
            self.signal_group(signal.SIGINT if key == "ctrl-c" else signal.SIGTERM)

    def kill(self) -> None:
        if sys.platform == "win32":
            self._job.kill()
        else:
            self.signal_group(signal.SIGKILL)
        self.popen.wait()


@contextlib.contextmanager
def console(*arguments: str) -> Generator[Console]:
    """Run Python with these arguments inside the `with` block. Its output is printed for the report of a failure."""
    program = Console(*arguments)
    try:
        yield program
    finally:
        program.kill()
        print(program.output.encode("ascii", "replace").decode())


@contextlib.contextmanager
def running(node: zhero.Node) -> Generator[zhero.Node]:
    """Run a node in a background thread inside the `with` block."""
    node.start()
    try:
        yield node
    finally:
        node.stop(0)


def is_gone(pid: int) -> bool:
    """Return whether a process has exited. The function for Unix would send Ctrl-C on Windows."""
    return exists(pid) is False if sys.platform == "win32" else processes.is_gone(pid)


def imitate_ctrl_break() -> None:
    """In a program that a `Console` runs, raise the signal of Ctrl-Break when the console cannot send it."""

    def watch() -> None:
        while not _BREAK_FILE.exists():
            time.sleep(0.02)
        signal.raise_signal(signal.Signals["SIGBREAK"])

    if sys.platform == "win32":
        threading.Thread(target=watch, daemon=True).start()
