"""Check that another package still has the private names that zhero uses; see docs/internals/private-names.md."""

import functools

from .logger import LOG


def has_private_names(owner: object, *names: str, otherwise: str) -> bool:
    """Return whether a module, class or object has all of the attributes, and warn once if it does not.

    Args:
        otherwise: What the user must expect without them.
    """
    missing = [name for name in names if not hasattr(owner, name)]
    if missing:
        warn_of_change(f"{getattr(owner, '__name__', type(owner).__name__)}.{missing[0]}", otherwise)
    return not missing


@functools.cache
def warn_of_change(name: str, consequence: str) -> None:
    """Warn once that a private name of another package is missing, or no longer works as zhero assumes."""
    LOG.warning("! zhero does not support this version of %s, so %s: upgrade zhero", name, consequence)
