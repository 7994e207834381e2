"""Calls of C functions that keep the GIL."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import ctypes


def load_keeping_gil(path: str | None) -> ctypes.PyDLL | None:
    """Load a shared library, or the C library if `path` is None. Return None if that is impossible.

    Calls of its functions do not release the GIL, and `ctypes.get_errno` returns their error.
    """
    # On Windows, a library may set the `errno` of another C runtime than Python's, and a socket is not a descriptor.
    if sys.platform == "win32":
        return None
    try:
        import ctypes  # Python can be built without it.

        return ctypes.PyDLL(path, use_errno=True)
    except ImportError, OSError:
        return None
