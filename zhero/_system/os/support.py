"""Whether this operating system is fit for production."""

import sys


def production_obstacle() -> str | None:
    """Return why this system is supported only for development and tests, or None."""
    if sys.platform == "win32":
        return "on Windows, zhero neither restricts who can read its keys and journal nor limits the memory of a peer"
    return None
