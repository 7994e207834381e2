"""Which jobs an erasure removes.

An erasure names some tags, or one job, and removes the matching jobs that were enqueued until its *moment*. The clocks
of two hosts are never compared: each member stores the moment on its own wall clock, and the times of a job are
converted whenever it moves to another member.

The *version* identifies an erasure on all members. A job that is known to follow it has the version in the header
`AFTER_ERASURE_HEADER`, and is spared whatever its time. That protects an imported job, which keeps its old time, and
the history entry on a worker, whose time is not converted.

Erasures are stored for good, so they contain only digests of the tags.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import field, replace
from functools import lru_cache
from hashlib import blake2b
from itertools import combinations, compress
from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from ..schema.ids import JobId
from ..schema.payloads import CarriedHeaders
from ..schema.requests import Enqueue, JobOverrides
from ..schema.tags import AFTER_ERASURE_HEADER, CALLED_AFTER_HEADER, TAGS_MAX_COUNT, Tags, labels_of, tags_of
from ..schema.values import Header

KEY_BYTES = 17
"""The size of the key of an erasure: one byte for its kind, and a digest or a job id."""
CLOCKS_APART_MAX_MS = 86_400_000
"""For how long after an erasure the matching jobs get the header."""
_TAGS, _JOB = b"t", b"j"
_NUMBER_MAX_LENGTH = 19
"""The characters of a number in a header. A longer one is ignored."""


def key_of_tags(tags: Tags) -> bytes:
    """Return the key of an erasure of the jobs that have all of these tags."""
    return _TAGS + blake2b(ascii(sorted(tags)).encode(), digest_size=KEY_BYTES - 1, person=b"erasure").digest()


def key_of_job(job: JobId) -> bytes:
    """Return the key of an erasure of one job."""
    return _JOB + job.to_bytes(KEY_BYTES - 1)


def keys_matching(carried: CarriedHeaders) -> list[bytes]:
    """Return the keys of all erasures by tags that would match a job with these headers."""
    return _keys_of_subsets(tags_of(carried)[:TAGS_MAX_COUNT])


@lru_cache(maxsize=4_096)
def _keys_of_subsets(tags: Tags) -> list[bytes]:
    return [key_of_tags(part) for count in range(1, len(tags) + 1) for part in combinations(tags, count)]


class Erasure(NamedTuple):
    """The latest erasure of one key.

    Attributes:
        version: Equal on all members, and higher than the versions of earlier erasures.
        moment_ms: A time during the call, on this host's wall clock. If in doubt, it is earlier.
    """

    version: int = 0
    moment_ms: int = 0

    def merged(self, other: Erasure) -> Erasure:
        return Erasure(max(self.version, other.version), max(self.moment_ms, other.moment_ms))


NO_ERASURE = Erasure()


@dataclass(frozen=True, slots=True)
class Erasures:
    """The latest erasure for each key. An instance never changes, so any thread may read it.

    Attributes:
        latest_version: The highest version of all.
    """

    by_tags: dict[bytes, Erasure] = field(default_factory=dict[bytes, Erasure])
    by_job: dict[JobId, Erasure] = field(default_factory=dict[JobId, Erasure])
    latest_version: int = 0

    def __bool__(self) -> bool:
        return bool(self.by_tags or self.by_job)

    def adding(self, erasures: Iterable[tuple[bytes, Erasure]]) -> Erasures:
        """Return a copy with further erasures, each after its key."""
        by_tags, by_job, latest_version = {**self.by_tags}, {**self.by_job}, self.latest_version
        for key, erasure in erasures:
            latest_version = max(latest_version, erasure.version)
            if key.startswith(_JOB):
                job = JobId(int.from_bytes(key[1:]))
                by_job[job] = by_job[job].merged(erasure) if job in by_job else erasure
            else:
                by_tags[key] = by_tags[key].merged(erasure) if key in by_tags else erasure
        return Erasures(by_tags, by_job, latest_version)

    def _of_tags(self, carried: CarriedHeaders) -> list[Erasure]:
        if not (self.by_tags and carried):
            return []
        return [self.by_tags[key] for key in keys_matching(carried) if key in self.by_tags]

    def latest_of_tags(self, carried: CarriedHeaders) -> int:
        """Return the version of the latest erasure that matches the tags among these headers, or 0."""
        return max(self._of_tags(carried), default=NO_ERASURE).version

    def removes(self, job: JobId, carried: CarriedHeaders, called_at_ms: int) -> bool:
        """Return whether a job is erased.

        Args:
            carried: The job's carried headers, or at least its labels.
            called_at_ms: When the job got its data, on this host's wall clock. See `call_time_ms`.
        """
        return self.version_of(job, carried, called_at_ms) > 0

    def version_of(self, job: JobId, carried: CarriedHeaders, called_at_ms: int) -> int:
        """Like `removes`, but return the version of the erasure, or 0."""
        version = 0
        for erasure in (*self._of_tags(carried), self.by_job.get(job, NO_ERASURE)):
            if erasure.version > version and erasure.moment_ms >= called_at_ms:
                version = erasure.version
        return version if version and version > spared_version(carried) else 0

    def rest_of(self, call: Enqueue, called_at_ms: int) -> Enqueue | None:
        """Return a stored call without its erased jobs, `call` itself if it has none, or None if no job remains."""
        if not self:
            return call
        merged = call.merged
        carried = merged.carried if merged is not None and merged.carried else [call.carried] * len(call.jobs)
        stays = [not self.removes(job, it, called_at_ms) for (job, _), it in zip(call.jobs, carried, strict=True)]
        if all(stays) or not any(stays):
            return call if all(stays) else None
        if merged is not None:
            keys, delays_ms = [*compress(merged.keys, stays)], [*compress(merged.delays_ms, stays)]
            merged = JobOverrides(keys, delays_ms, [*compress(merged.carried, stays)])
        return replace(call, jobs=[*compress(call.jobs, stays)], merged=merged)

    def spare_header(self, header: Header) -> Header:
        """Return a header whose tags these erasures do not match, whatever the time of its job."""
        version = self.latest_of_tags(header.carried)
        return header.with_carried(spared(header.carried, version)) if version else header

    def spare(self, call: Enqueue, wall_ms: int) -> Enqueue:
        """Return a call whose jobs these erasures do not remove, whichever clock judges them."""
        own = [] if call.merged is None else call.merged.carried
        by_job = [self.by_job.get(job, NO_ERASURE).version for job, _ in call.jobs] if call.keyed else []
        version = max([*map(self.latest_of_tags, own or [call.carried]), *by_job])
        if not is_recent(version, wall_ms):
            return call
        merged = call.merged and replace(call.merged, carried=[spared(carried, version) for carried in own])
        return replace(call, carried=spared(call.carried, version), merged=merged)


def is_recent(version: int, wall_ms: int) -> bool:
    """Return whether a new job that an erasure matches needs `spared`. A version is near the time of its call."""
    return version > 0 and wall_ms <= version + CLOCKS_APART_MAX_MS


def spared(carried: CarriedHeaders, version: int) -> CarriedHeaders:
    """Return the headers of a job that follows the erasures up to this version."""
    return _with_number(carried, AFTER_ERASURE_HEADER, version)


def spared_version(carried: CarriedHeaders) -> int:
    """Return the version of the latest erasure that a job is known to follow, or 0."""
    return max(0, _number_in(carried, AFTER_ERASURE_HEADER))


def called_after(carried: CarriedHeaders, duration_ms: int) -> CarriedHeaders:
    """Return the headers of a job that got its data this long after its enqueue. No clock affects a duration."""
    return _with_number(carried, CALLED_AFTER_HEADER, duration_ms)


def call_time_ms(carried: CarriedHeaders, enqueued_at_ms: int) -> int:
    """Return when a job got its data, on the clock of `enqueued_at_ms`."""
    return enqueued_at_ms + _number_in(carried, CALLED_AFTER_HEADER) if carried else enqueued_at_ms


def labels_at_end(header: Header) -> CarriedHeaders:
    """Return the labels that are stored with a job's result and its history entry, and what `call_time_ms` needs."""
    labels = labels_of(header.carried)
    return labels and (*labels, *[it for it in header.carried if it[0] == CALLED_AFTER_HEADER])


def _with_number(carried: CarriedHeaders, name: str, number: int) -> CarriedHeaders:
    return (*[header for header in carried if header[0] != name], (name, str(number)))


def _number_in(carried: CarriedHeaders, name: str) -> int:
    text = dict(carried).get(name, "")
    return int(text) if text.removeprefix("-").isdecimal() and len(text) <= _NUMBER_MAX_LENGTH else 0
