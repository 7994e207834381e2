"""Types for the encoded arguments and the name-value headers of a job, and functions that compute their size."""

from collections.abc import Iterable
from operator import itemgetter

from .ids import JobId

CarriedHeaders = tuple[tuple[str, str], ...]
"""Name-value pairs that travel with a job in addition to its arguments, such as a trace context."""
INTERNAL_HEADER_PREFIX = "zhero-"
"""The prefix of the names of the carried headers that zhero itself uses."""
TAG_PREFIX = f"{INTERNAL_HEADER_PREFIX}tag-"
"""The start of the name of a carried header that is a tag."""
CARRY_HEADER = "zhero-carry"
"""The header that lists the variables which `Carry` has stored, one on each line. A run must set all of them."""
TRACE_HEADER = "zhero.trace"
"""The header that lists the headers of a trace, one on each line.

Its name lacks the internal prefix, so that it accompanies those headers to a failure handler.
"""
UNLISTED_TRACE_HEADERS = frozenset(("traceparent", "tracestate", "sentry-trace", "sentry-monitor"))
"""The headers that belong to a trace even if `TRACE_HEADER` does not list them, as in the jobs of 0.5.0."""
DEPTH_HEADER = "zhero-depth"
"""The header of a child job with its *depth*: the number of its ancestors."""
DEPTH_MAX_LENGTH = 9
"""A child job whose depth has more digits counts as one without ancestors."""
ENCODED_NONE = b"\xc0"
"""The encoded form of `None`."""
NO_PARAMS = b"\x80"
"""The encoded form of an empty set of arguments."""


_PARAMS = itemgetter(1)


def params_bytes(jobs: Iterable[tuple[JobId, bytes]]) -> int:
    """Return the total size of the jobs' encoded arguments, in bytes."""
    return sum(map(len, map(_PARAMS, jobs)))


def carried_size(carried: CarriedHeaders) -> int:
    """Return the total size in bytes of a job's name-value headers, such as a trace context."""
    return sum([len(text.encode(errors="replace")) for header in carried for text in header])


def internal_headers(carried: CarriedHeaders) -> CarriedHeaders:
    """Return the headers that zhero itself uses. Tags are the application's."""
    internal = [header for header in carried if header[0].startswith(INTERNAL_HEADER_PREFIX)]
    return tuple([header for header in internal if not header[0].startswith(TAG_PREFIX)])


def depth_of(carried: CarriedHeaders) -> int:
    """Return the depth in a job's headers, which is 0 unless the job is a child."""
    text = dict(carried).get(DEPTH_HEADER, "")
    return int(text) if text.isdecimal() and len(text) <= DEPTH_MAX_LENGTH else 0


def context_headers(headers: Iterable[tuple[str, str]]) -> CarriedHeaders:
    """Return the headers that are the application's context, without those that describe only one enqueue call."""
    own, values = (INTERNAL_HEADER_PREFIX, "zhero.django", TRACE_HEADER), dict(headers)
    of_trace = UNLISTED_TRACE_HEADERS.union(values.get(TRACE_HEADER, "").splitlines())
    return tuple([(name, value) for name, value in values.items() if not name.startswith(own) and name not in of_trace])
