"""Tags: a few short strings by which an application finds, pauses and erases the jobs of one customer.

Each tag is a carried header, so every format that stores a job stores its tags. A job's *labels* are those headers,
together with the one that protects it from earlier erasures (see `_model/rules/erasures.py`).
"""

from .payloads import INTERNAL_HEADER_PREFIX, TAG_PREFIX, CarriedHeaders

Tags = tuple[tuple[str, str], ...]
"""Names and values, sorted by name."""

AFTER_ERASURE_HEADER = f"{INTERNAL_HEADER_PREFIX}after-erasure"
"""The header with the version of the latest erasure that would match a job, but that preceded its enqueue."""
CALLED_AFTER_HEADER = f"{INTERNAL_HEADER_PREFIX}called-after"
"""The header with the milliseconds from a job's enqueue to the call that gave it its data. It is not inherited.

A unique job has it if a later call has replaced its arguments. In the row of a schedule, the value is negative.
"""
TAGS_MAX_COUNT = 8
"""The most tags of one job."""
TAG_NAME_MAX_LENGTH = 32
"""The most characters in a tag's name."""
TAG_VALUE_MAX_LENGTH = 128
"""The most characters in a tag's value."""

_LABEL_PREFIXES = TAG_PREFIX, AFTER_ERASURE_HEADER


def tags_of(carried: CarriedHeaders) -> Tags:
    """Return the tags among a job's carried headers."""
    return tuple(sorted([(name[len(TAG_PREFIX) :], value) for name, value in carried if name.startswith(TAG_PREFIX)]))


def tag_headers(tags: Tags) -> CarriedHeaders:
    """Return the carried headers that store these tags."""
    return tuple([(TAG_PREFIX + name, value) for name, value in tags])


def are_labels(carried: CarriedHeaders) -> bool:
    """Return whether a job has no other headers than its labels. Many jobs can then share one `Header`."""
    return all(name.startswith(_LABEL_PREFIXES) for name, _ in carried)


def labels_of(carried: CarriedHeaders) -> CarriedHeaders:
    """Return the headers that an erasure reads. Whatever a job leaves behind or causes must have them too."""
    return tuple([header for header in carried if header[0].startswith(_LABEL_PREFIXES)])
