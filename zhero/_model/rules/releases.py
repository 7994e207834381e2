"""The releases of zhero that can share a cluster, and what a node may use while they do.

A cluster has nodes of this release and of the previous one. A node uses a new message or format only when every member
supports it. Until then, the call is refused or the job waits. No other module compares versions.
"""

from collections.abc import Iterable
from enum import Enum
from functools import lru_cache

from ..schema.members import MemberInfo
from ..schema.records import JobRecord
from ..schema.values import STEP_RECORD_PREFIX

_OLDEST_SUPPORTED, _CURRENT = (0, 5), (0, 6)

# With its subject, the text must fit into the 200 characters that earlier releases show of a rejection.
UNSUPPORTED_RELEASE = (
    "zhero 0.4.0 or earlier, which this release does not support: upgrade every node and client to 0.5.0 first, "
    "one release at a time, or stop all nodes and start them with this release"
)
"""The end of each message about a refused process, after words such as "the node runs"."""
_WOULD_LOSE_DATA = (
    "zhero 0.5.0, which would lose the messages, child jobs or durable steps that 0.6.0 has stored: upgrade it to 0.6.0"
)


class Feature(Enum):
    """A message or format that is new in this release. Its value describes it in an error."""

    COLUMNS = "one header for jobs with different keys or carried headers"
    COUNTER_COPIES = "a copy of the job counters of another member"
    EQUAL_KEYS = "one key for all equal values"
    ERASURES = "an erasure"
    FULL_TASKS = "a worker that takes no further jobs of a task"
    JOBS_IN_LINE = "the order between plain jobs and jobs with custom ids"
    MAILBOXES = "a job's mailbox"
    RESCHEDULING = "a change of a job's time or priority"
    STEP_RECORDS = "version 2 of the step record"
    TAGS = "a tag, or a filter by tags or by exact arguments"
    UNUSED_IDS = "the owner's check of unused ids"
    WATCHES = "a wait for the next change of a job"
    WITNESSES = "a backup that stores the records of an intake"


def is_supported(version: str) -> bool:
    """Return whether a node or client that reports this version may use the cluster."""
    return _release_of(version) >= _OLDEST_SUPPORTED


@lru_cache(maxsize=64)
def is_current(version: str) -> bool:
    return _release_of(version) >= _CURRENT


def why_refused(version: str) -> str:
    """Return the end of the message about a refused node, like `UNSUPPORTED_RELEASE`."""
    return _WOULD_LOSE_DATA if is_supported(version) else UNSUPPORTED_RELEASE


def lacking(feature: Feature, members: Iterable[MemberInfo]) -> str:
    """Return why these members cannot use a feature yet, with the remedy, or "" if all of them support it."""
    old = sorted(member.name for member in members if not is_current(member.version))
    return f"{feature.value} needs zhero 0.6.0 on every member: upgrade {', '.join(old)} first" if old else ""


def needs_current(record: JobRecord) -> bool:
    """Return whether the previous release would lose a part of a job."""
    return bool(record.mailbox.size) or record.checkpoint.startswith(STEP_RECORD_PREFIX)


def _release_of(version: str) -> tuple[int, int]:
    """Return the major and minor number. A version without them, such as the empty one, is the oldest."""
    match version.split("."):
        case [major, minor, *_] if major.isdecimal() and minor.isdecimal():
            return int(major), int(minor)
        case _:
            return 0, 0
