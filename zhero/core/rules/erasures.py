"""Which jobs an erasure removes.

An erasure names some tags, or one job, and a time on the wall clock. It removes the matching jobs that were enqueued
until then. That time is the latest of the members' clocks, so a later job can seem older on a member whose clock is
behind. Such a job gets the header `AFTER_ERASURE_HEADER` when it is accepted, and is spared whatever its time.

Erasures are stored for good, so they contain only digests of the tags.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import field, replace
from functools import lru_cache
from hashlib import blake2b
from itertools import combinations, compress

from ..lazy_dataclass import dataclass
from ..schema.ids import JobId
from ..schema.payloads import CarriedHeaders
from ..schema.requests import Enqueue, JobOverrides
from ..schema.tags import AFTER_ERASURE_HEADER, TAGS_MAX_COUNT, Tags, labels_of, tags_of
from ..schema.values import Header

KEY_BYTES = 17
"""The size of the key of an erasure: one byte for its kind, and a digest or a job id."""
CLOCKS_APART_MAX_MS = 86_400_000
"""For how long after an erasure the matching jobs get the header. No member's clock may be further behind."""
_TAGS, _JOB = b"t", b"j"
_TIME_MAX_LENGTH = 19
"""The digits in the time of a header. A longer one is ignored."""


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


@dataclass(frozen=True, slots=True)
class Erasures:
    """The time of the latest erasure for each key. An instance never changes, so any thread may read it."""

    by_tags: dict[bytes, int] = field(default_factory=dict[bytes, int])
    by_job: dict[JobId, int] = field(default_factory=dict[JobId, int])

    def __bool__(self) -> bool:
        return bool(self.by_tags or self.by_job)

    def adding(self, erasures: Iterable[tuple[bytes, int]]) -> Erasures:
        """Return a copy with further erasures, each a key and a time."""
        by_tags, by_job = {**self.by_tags}, {**self.by_job}
        for key, at_ms in erasures:
            if key.startswith(_JOB):
                job = JobId(int.from_bytes(key[1:]))
                by_job[job] = max(at_ms, by_job.get(job, 0))
            else:
                by_tags[key] = max(at_ms, by_tags.get(key, 0))
        return Erasures(by_tags, by_job)

    def latest_of_tags(self, carried: CarriedHeaders) -> int:
        """Return the time of the latest erasure that matches the tags among these headers, or 0."""
        if not (self.by_tags and carried):
            return 0
        return max([self.by_tags.get(key, 0) for key in keys_matching(carried)], default=0)

    def removes(self, job: JobId, carried: CarriedHeaders, enqueued_at_ms: int) -> bool:
        """Return whether a job is erased.

        Args:
            carried: The job's carried headers, or at least its labels.
            enqueued_at_ms: When the job was enqueued, on the wall clock.
        """
        return self.time_of(job, carried, enqueued_at_ms) > 0

    def time_of(self, job: JobId, carried: CarriedHeaders, enqueued_at_ms: int) -> int:
        """Like `removes`, but return the time of the erasure, or 0."""
        at_ms = max(self.latest_of_tags(carried), self.by_job.get(job, 0))
        return at_ms if at_ms and at_ms >= enqueued_at_ms and at_ms > spared_until_ms(carried) else 0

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
        at_ms = self.latest_of_tags(header.carried)
        return header.with_carried(spared(header.carried, at_ms)) if at_ms else header

    def spare(self, call: Enqueue, wall_ms: int) -> Enqueue:
        """Return a call whose jobs these erasures do not remove, whichever clock judges them."""
        own = [] if call.merged is None else call.merged.carried
        by_job = [self.by_job.get(job, 0) for job, _ in call.jobs] if call.keyed else []
        at_ms = max([*map(self.latest_of_tags, own or [call.carried]), *by_job])
        if not is_recent(at_ms, wall_ms):
            return call
        merged = call.merged and replace(call.merged, carried=[spared(carried, at_ms) for carried in own])
        return replace(call, carried=spared(call.carried, at_ms), merged=merged)


def is_recent(at_ms: int, wall_ms: int) -> bool:
    """Return whether a new job that an erasure with this time matches needs `spared`."""
    return at_ms > 0 and wall_ms <= at_ms + CLOCKS_APART_MAX_MS


def spared(carried: CarriedHeaders, at_ms: int) -> CarriedHeaders:
    """Return the headers of a job that follows the erasures up to this time."""
    return (*[header for header in carried if header[0] != AFTER_ERASURE_HEADER], (AFTER_ERASURE_HEADER, str(at_ms)))


def labels_at_end(header: Header) -> CarriedHeaders:
    """Return the labels that are stored with a job's result and its history entry.

    Both have the time of the first enqueue. If a later call has replaced the arguments of a unique job, the labels
    therefore protect them from the erasures before that call.
    """
    labels, called_at_ms = labels_of(header.carried), 0 if header.unique is None else header.unique.called_at_ms
    return spared(labels, called_at_ms - 1) if labels and called_at_ms - 1 > spared_until_ms(labels) else labels


def spared_until_ms(carried: CarriedHeaders) -> int:
    """Return the time of the latest erasure that a job is known to follow, or 0."""
    text = dict(carried).get(AFTER_ERASURE_HEADER, "")
    return int(text) if text.isdecimal() and len(text) <= _TIME_MAX_LENGTH else 0
