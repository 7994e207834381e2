"""The releases of zhero with which this release can share a cluster: 0.4.0 and later."""

from __future__ import annotations

# With its subject, the text must fit into the 200 characters that earlier releases show of a rejection.
UNSUPPORTED_RELEASE = (
    "zhero 0.3.0 or earlier, which this release does not support: upgrade every node and client to 0.4.0 first, "
    "one release at a time, or stop all nodes and start them with this release"
)
"""The end of each message about a refused process, after words such as "the node runs"."""


def is_supported(version: str) -> bool:
    """Return whether a node or client that reports this version may use the cluster."""
    # zhero 0.2.0 reports itself as "0.1.0", and the next two releases as "0.3.0.dev0" and "0.4.0.dev0".
    return not version.startswith(("0.1.", "0.2.", "0.3."))


def is_previous_release(version: str) -> bool:
    """Return whether a member that reports this version lacks the features that are new in this release."""
    return version.startswith("0.4.")
