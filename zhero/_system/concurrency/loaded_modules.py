"""Access to modules that zhero uses only if the application has imported them."""

import sys
from importlib import import_module
from typing import Any


def loaded_module(name: str) -> Any:
    """Return a module if its import has begun, and otherwise None. Wait if another thread is still importing it."""
    return None if sys.modules.get(name) is None else import_module(name)
