"""The terminal or the pipe to which a command writes."""

import errno
import os
import stat
import sys
from typing import TextIO

_ENABLE_VIRTUAL_TERMINAL_PROCESSING = 0x4


def enable_escapes(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that interprets ANSI escape sequences. Windows must be asked to do so."""
    if not stream.isatty():
        return False
    if sys.platform == "win32":
        import ctypes
        import msvcrt
        from ctypes import wintypes

        kernel, mode = ctypes.WinDLL("kernel32"), wintypes.DWORD()
        console = wintypes.HANDLE(msvcrt.get_osfhandle(stream.fileno()))
        if not kernel.GetConsoleMode(console, ctypes.byref(mode)):  # NUL also counts as a terminal.
            return False
        return bool(kernel.SetConsoleMode(console, mode.value | _ENABLE_VIRTUAL_TERMINAL_PROCESSING))
    else:
        return True


def is_output_closed(error: BaseException) -> bool:
    """Return whether an error means that the reader of the standard output has exited, as `head` does."""
    if sys.platform == "win32":
        # The C library has no more specific code there. An error of Windows itself would have a `winerror`.
        if isinstance(error, OSError) and error.errno == errno.EINVAL and not (error.filename or error.winerror):
            return stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)
    return isinstance(error, BrokenPipeError)
