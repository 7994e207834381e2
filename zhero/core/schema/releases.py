"""The releases of zhero with which this release can share a cluster: those that have protocol version 3."""

from __future__ import annotations

from .members import MemberInfo

# With its subject, the text must fit into the 200 characters that zhero 0.2.0 shows of a rejection.
UNSUPPORTED_RELEASE = (
    "zhero 0.2.0 or earlier, which this release does not support: upgrade every node and client to 0.3.0 first, "
    "or stop all nodes and start them with this release"
)
"""The end of each message about a refused process, after words such as "the node runs"."""


def is_supported(member: MemberInfo) -> bool:
    """Return whether a node runs zhero 0.3.0 or later."""
    # Only heartbeats state the protocol version, and only members exchange them. zhero 0.2.0 reports itself as "0.1.0".
    return not member.version.startswith(("0.1.", "0.2."))
