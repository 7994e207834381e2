"""The table of overrides, which change limits at run time.

As with pause rules, every member stores the latest record for each limit and key, and there is no coordinator. A record
that has expired or was reset stays as a tombstone, because a member can return with an older record after any time.

The table also stores the erasures (see `calls/erasure.py`), which have the form of tombstones.

Unlike the pause rules, the table can be large, so no operation on one record reads the others. The records are divided
into *buckets*. The hash of a bucket is the XOR of the hashes of its records, so one change updates it in constant time,
and two members find their differences by comparing these hashes (see `override_sync.py`).
"""

from collections.abc import Iterable, Iterator
from dataclasses import replace
from hashlib import blake2b
from heapq import heapify, heappop, heappush

from zhero._model.rules.erasures import KEY_BYTES, Erasure, Erasures
from zhero._model.rules.overrides import is_active, rank, split_name
from zhero._model.rules.policies import pool_value
from zhero._model.schema.constraints import PoolKey
from zhero._model.schema.erasures import ERASURE_NAME
from zhero._model.schema.journal import StoreOverrides
from zhero._model.schema.limits import OVERRIDES_MAX_COUNT
from zhero._model.schema.overrides import BUCKET_COUNT, NO_KEY, LimitOverride

from .renames import Renames

STORED_ACTIVE_MAX_COUNT = 4 * OVERRIDES_MAX_COUNT
"""The maximum number of active records. It leaves room for those of a merge, and for the copies of a renamed task."""
BUCKET_TOMBSTONES_MAX_COUNT = 400
"""The maximum number of tombstones in one bucket, and so about 100,000 in the table. The oldest is dropped first.

The table has room for as many erasures.
"""
EXPIRED_AT_ONCE_COUNT = 500
"""The maximum number of overrides that expire in one step."""


def key_of(override: LimitOverride) -> PoolKey:
    """Return what identifies an override: the key of its permit pool, or the limit's name and `NO_KEY`."""
    return override.name, pool_value(override.key)


def is_erasure(record: LimitOverride) -> bool:
    return record.name == ERASURE_NAME and record.is_reset and len(record.key) == KEY_BYTES


def _hash(data: str) -> int:
    return int.from_bytes(blake2b(data.encode(), digest_size=8).digest()) >> 1  # The wire format has 63 bits.


def _record_hash(override: LimitOverride) -> int:
    # Members compare this hash, so its text must stay the same across releases.
    return _hash(ascii((override.name, *rank(override))))


class _Bucket:
    __slots__ = ("erasures", "hash", "records", "tombstones")

    def __init__(self) -> None:
        self.records: dict[PoolKey, LimitOverride] = {}
        self.tombstones: dict[PoolKey, LimitOverride] = {}
        self.erasures: dict[PoolKey, LimitOverride] = {}  # apart, so that no number of resets displaces one
        self.hash = 0


def _bucket_number(key: PoolKey) -> int:
    return _hash(ascii(key)) % BUCKET_COUNT


class Overrides:
    """The overrides that this node knows. All times are on the wall clock.

    Attributes:
        of_limits: The active overrides of whole limits, by name.
        of_keys: The active overrides of single keys, by the name of the limit and the value in the key of the pool. The
            dict is updated in place, so callers may keep it.
        hash: A hash of all records, including the tombstones; 0 if there are none.
        changed: The keys of the overrides that have begun, changed or ended. The reader clears it.
        erasures: The erasures. The object is replaced when they change, so any thread may read it.
    """

    def __init__(self, renames: Renames | None = None) -> None:
        self._renames = renames or Renames()
        self._buckets: dict[int, _Bucket] = {}
        self.of_limits: dict[str, LimitOverride] = {}
        self.of_keys: dict[str, dict[bytes, LimitOverride]] = {}
        self.active_count = self.hash = 0
        self.changed: dict[PoolKey, None] = {}
        self.erasures, self._new_erasures = Erasures(), list[tuple[bytes, Erasure]]()
        self._expiries: list[tuple[int, PoolKey]] = []  # a heap, which may include replaced overrides
        self._unwritten: dict[PoolKey, LimitOverride] = {}  # the records that the journal lacks
        self._dropped_count = 0  # the dropped tombstones that the journal still has

    # --- reading ------------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[LimitOverride]:
        """Iterate over all records, including the tombstones."""
        for bucket in self._buckets.values():
            yield from bucket.records.values()

    def active(self, key: PoolKey) -> LimitOverride | None:
        name, value = key
        return self.of_limits.get(name) if value == NO_KEY else self.of_keys.get(name, {}).get(value)

    def all_active(self) -> list[LimitOverride]:
        """Return the overrides that are in effect, sorted by limit and key."""
        of_keys = [override for overrides in self.of_keys.values() for override in overrides.values()]
        return sorted([*self.of_limits.values(), *of_keys], key=lambda override: (override.name, override.key))

    def latest(self, key: PoolKey) -> LimitOverride | None:
        """Return the record with this key, which can be a tombstone, or None."""
        bucket = self._buckets.get(_bucket_number(key))
        return None if bucket is None else bucket.records.get(key)

    def is_newer(self, override: LimitOverride) -> bool:
        """Return whether `override` would replace the stored record, if there is one."""
        previous = self.latest(key_of(override))
        return previous is None or rank(previous) < rank(override)

    def bucket_hashes(self) -> list[int]:
        return [self._buckets[number].hash if number in self._buckets else 0 for number in range(BUCKET_COUNT)]

    def bucket(self, number: int) -> Iterable[LimitOverride]:
        """Return the records of one bucket."""
        return self._buckets[number].records.values() if number in self._buckets else ()

    def current_name(self, name: str) -> str:
        """Return the name that a limit has after the renames of its task."""
        task, rest = split_name(name)
        return self._renames.current_name(task) + rest

    def listed_names(self) -> list[str]:
        """Return the names of the limits with active overrides, except the copies for earlier names of a task."""
        return sorted(name for name in {*self.of_limits, *self.of_keys} if self.current_name(name) == name)

    def count_of(self, name: str) -> int:
        return (name in self.of_limits) + len(self.of_keys.get(name, ()))

    @property
    def listed_count(self) -> int:
        return sum(map(self.count_of, self.listed_names()))

    # --- changing -----------------------------------------------------------------------------------------------------

    def next_version(self, key: PoolKey, wall_ms: int) -> int:
        """Return a timestamp with which a new record takes precedence over the stored one."""
        previous = self.latest(key)
        return wall_ms if previous is None else max(wall_ms, previous.at_ms + 1)

    def merge(self, updates: Iterable[LimitOverride], wall_ms: int) -> None:
        """Store the records that are newer than the stored ones.

        A record for a renamed task is stored under each of its names, so it outlasts both the rename and a rollback.
        """
        for override in updates:
            self._store(override, wall_ms)
            if self._renames.current_names:
                task, rest = split_name(override.name)
                for other in self._renames.other_names(task):
                    self._store(replace(override, name=other + rest), wall_ms)
        if self._new_erasures:
            self.erasures, self._new_erasures = self.erasures.adding(self._new_erasures), []

    def merge_erasures(self, records: list[LimitOverride], wall_ms: int) -> None:
        """Store the erasures of a call. Their moments are exact, and replace those that a member has estimated."""
        for record in records:
            previous = self.latest(key := key_of(record))
            if previous is not None and previous.at_ms == record.at_ms and previous.moment_ms < record.moment_ms:
                self._remove(self._buckets[_bucket_number(key)], key)
        self.merge(records, wall_ms)

    def copy_to_other_names(self, wall_ms: int) -> None:
        """Apply the current renames to the stored records."""
        self.merge([item for item in self if self._renames.other_names(split_name(item.name)[0])], wall_ms)

    def _store(self, override: LimitOverride, wall_ms: int) -> None:
        key = key_of(override)
        number = _bucket_number(key)
        bucket = self._buckets.get(number) or self._buckets.setdefault(number, _Bucket())
        previous, will_be_active = bucket.records.get(key), is_active(override, wall_ms)
        if previous is not None and rank(previous) >= rank(override):
            return
        if will_be_active and self.active_count >= STORED_ACTIVE_MAX_COUNT and self.active(key) is None:
            return
        if is_erasure(override):  # It stands for the earlier erasures of its key too.
            moment_ms = max(override.moment_ms or override.at_ms, previous.moment_ms if previous else 0)
            override = override if moment_ms == override.moment_ms else replace(override, moment_ms=moment_ms)
        self._deactivate(key)
        self._remove(bucket, key)
        bucket.records[key] = self._unwritten[key] = override
        self._toggle_hash(bucket, override)
        if will_be_active:
            self._activate(key, override)
        else:
            self._add_tombstone(bucket, key)

    def _remove(self, bucket: _Bucket, key: PoolKey) -> None:
        bucket.tombstones.pop(key, None)
        bucket.erasures.pop(key, None)
        self._unwritten.pop(key, None)
        if (removed := bucket.records.pop(key, None)) is not None:
            self._toggle_hash(bucket, removed)

    def _toggle_hash(self, bucket: _Bucket, override: LimitOverride) -> None:
        value = _record_hash(override)
        bucket.hash ^= value
        self.hash ^= value

    def _add_tombstone(self, bucket: _Bucket, key: PoolKey) -> None:
        record = bucket.records[key]
        if is_erasure(record):
            self._new_erasures.append((record.key, Erasure(record.at_ms, record.moment_ms)))
        tombstones = bucket.erasures if is_erasure(record) else bucket.tombstones
        tombstones[key] = record
        if len(tombstones) > BUCKET_TOMBSTONES_MAX_COUNT:
            # Every member drops the same one, so their hashes stay equal.
            self._remove(bucket, min(tombstones, key=lambda other: (tombstones[other].at_ms, other)))
            self._dropped_count += 1

    def _activate(self, key: PoolKey, override: LimitOverride) -> None:
        name, value = key
        if value == NO_KEY:
            self.of_limits[name] = override
        else:
            self.of_keys.setdefault(name, {})[value] = override
        self.active_count += 1
        self.changed[key] = None
        if override.until_ms:
            heappush(self._expiries, (override.until_ms, key))
            if len(self._expiries) > 2 * self.active_count + 100:
                self._expiries = [*dict.fromkeys(filter(self._is_current_expiry, self._expiries))]
                heapify(self._expiries)

    def _deactivate(self, key: PoolKey) -> None:
        name, value = key
        if self.active(key) is None:
            return
        if value == NO_KEY:
            del self.of_limits[name]
        else:
            del self.of_keys[name][value]
            if not self.of_keys[name]:
                del self.of_keys[name]
        self.active_count -= 1
        self.changed[key] = None

    # --- expiry -------------------------------------------------------------------------------------------------------

    def _is_current_expiry(self, expiry: tuple[int, PoolKey]) -> bool:
        override = self.active(expiry[1])
        return override is not None and override.until_ms == expiry[0]

    @property
    def next_expiry_ms(self) -> int | None:
        """The time at which `expire` must be called next, or None."""
        return self._expiries[0][0] if self._expiries else None

    def expire(self, wall_ms: int) -> list[LimitOverride]:
        """Turn overrides that have expired into tombstones, and return them. The records and hashes do not change."""
        expired: list[LimitOverride] = []
        while self._expiries and self._expiries[0][0] <= wall_ms and len(expired) < EXPIRED_AT_ONCE_COUNT:
            if self._is_current_expiry(expiry := heappop(self._expiries)):
                key = expiry[1]
                bucket = self._buckets[_bucket_number(key)]
                expired.append(bucket.records[key])
                self._deactivate(key)
                self._add_tombstone(bucket, key)
        return expired

    # --- the journal --------------------------------------------------------------------------------------------------

    def take_unwritten(self, *, is_rewrite: bool = False) -> StoreOverrides | None:
        """Return the operation that brings the journal up to date, or None if it has every record."""
        # The rows of dropped tombstones do no harm, so they are deleted only when there are many.
        replaces_all = self._dropped_count > OVERRIDES_MAX_COUNT or (is_rewrite and bool(self._buckets))
        if not (replaces_all or self._unwritten):
            return None
        records, self._unwritten = [*self] if replaces_all else [*self._unwritten.values()], {}
        if replaces_all:
            self._dropped_count = 0
        return StoreOverrides(records, replaces_all)
