"""Pauses of limits. A job that raises `TooMany` pauses one of its limits, and resuming its task lifts the pause.

The pauses are stored in the delayed shard, as part of each limit's `LimitHistory`. Users see them as pause rules.
"""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from zhero._model.rules.codec import ReadParam
from zhero._model.rules.policies import VALUE_MAX_BYTES, Policies, TaskPolicy, limits_of, pool_value, shape_of
from zhero._model.schema.constraints import ALL_TASKS, LimitHistory, LimitPause, LimitSpec, RateLimiterState
from zhero._model.schema.entries import Imported
from zhero._model.schema.events import TaskPaused
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk, JobRecord
from zhero._model.schema.selectors import rule_key, selector_of
from zhero._model.schema.timestamps import Version
from zhero._model.schema.values import Pause

from ...effects.buffer import EffectBuffer
from ...effects.time import Time
from ...replication.log import LocalShards, ShardLog
from ...shard.permits import pool_key

LISTED_MAX_COUNT = 100
"""The maximum number of paused limits in the cluster's status. The others stay paused, but are not listed."""
HIDDEN_VALUE = b"\xa8(hidden)"
"""The MessagePack string that is shown in place of a sensitive key."""


def limits_to_pause(task: str, limits: tuple[LimitSpec, ...]) -> list[LimitSpec]:
    """Return the limits that `TooMany` pauses: the rate limits if there are any, and else the most specific limit."""
    own = [limit for limit in limits if limit.name != ALL_TASKS]
    rates = [limit for limit in own if limit.starts]
    # A limit per key is preferred, so that the response for one customer does not stop the other customers.
    ranked = sorted(rates or own, key=lambda limit: (not limit.by, limit.name != f"{task}()"))
    return rates if rates and not ranked[0].by else ranked[:1]


def redact_filter(pause: Pause, policies: Policies) -> Pause:
    """Hide the arguments of a user's pause if a deploy has marked one of them as sensitive since."""
    # The core cannot decode the filter. A value that contains such a name is hidden too, which does no harm.
    selector = selector_of(pause)
    tasks = [task for task in ([selector.task] if selector.task else policies) if task in policies]
    name = next((name for task in tasks for name in policies[task].sensitive if name.encode() in selector.where), None)
    if name is None:
        return pause
    return replace(pause, where=rule_key(selector._replace(where=_as_filter(name, HIDDEN_VALUE)))[1], defaults=())


class LimitPauses:
    """Pauses and resumes the limits of the delayed shard."""

    def __init__(self, shards: LocalShards, time: Time, effects: EffectBuffer, read_param: ReadParam) -> None:
        self._shards = shards
        self._time = time
        self._effects = effects
        self._read_param = read_param

    def pause(self, log: ShardLog, record: JobRecord, until_ms: int, now_ms: int) -> list[RateLimiterState]:
        """Pause the limits of a job that has raised `TooMany`. A longer pause that is already in effect is kept.

        Returns:
            The pauses in the form in which the job's `RetryAt` entry stores them.
        """
        header, shard = record.header, log.shard
        limits = limits_of(header, shard.queue.policies) if log is self._shards.delayed else ()
        sensitive = (*header.sensitive, *shard.queue.policies.get(header.task, TaskPolicy()).sensitive)
        changes: list[LimitHistory] = []
        for limit in limits_to_pause(header.task, limits):
            name, value = pool_key(limit, record.params, shape_of(header.task, shard.queue.policies), self._read_param)
            previous = shard.queue.limiter_states.histories.get((name, value), LimitHistory(name, value))
            if until_ms <= previous.paused_until_ms:
                continue
            where = _as_filter(limit.by, HIDDEN_VALUE if limit.by in sensitive else value)
            if previous.pause is not None and previous.paused_until_ms > now_ms:
                since_ms = previous.pause.since_ms
            else:
                since_ms = now_ms
                self._effects.emit(TaskPaused(header.task, where, 0, until_ms - now_ms, limit=name))
            pause = LimitPause(_next_version(log), False, until_ms, since_ms, header.task, where)
            changes.append(LimitHistory(name, value, pause=pause))
        _store(log, changes)
        return [RateLimiterState(change.name, change.value, until_ms) for change in changes]

    def resume(self, log: ShardLog, task: str, where: bytes, now_ms: int) -> bool:
        """Lift the pauses of the limits of `task`, and return whether there were any.

        If `where` has arguments, only the limits for these argument values are resumed.
        """
        policy = log.shard.queue.policies.get(task, TaskPolicy())
        limits = {limit.name: limit for limit in policy.limits}
        changes: list[LimitHistory] = []
        for history, pause in _active_pauses(log, now_ms):
            limit = limits.get(history.name)
            if limit is not None and (where == NO_PARAMS or self._selects(where, limit, policy, history.value)):
                lifted = pause._replace(version=_next_version(log), is_lifted=True)
                changes.append(LimitHistory(history.name, history.value, pause=lifted))
                self._effects.emit(TaskPaused(task, where, now_ms - pause.since_ms, 0, True, limit.name))
        _store(log, changes)
        return bool(changes)

    def _selects(self, where: bytes, limit: LimitSpec, policy: TaskPolicy, value: bytes) -> bool:
        keys = [self._read_param(where, limit.by, shape) for shape in (policy.shape, None) if limit.by]
        return any(key is not None and pool_value(key) == value for key in keys)

    def as_rules(self, now_ms: int) -> list[Pause]:
        """Describe the paused limits as pause rules, with which a user can resume them."""
        log = self._shards.delayed
        return [] if log is None else list(islice(self._describe(log, now_ms), LISTED_MAX_COUNT))

    def _describe(self, log: ShardLog, now_ms: int) -> Iterator[Pause]:
        for history, pause in _active_pauses(log, now_ms):
            policy = log.shard.queue.policies.get(pause.task, TaskPolicy())
            for limit in policy.limits:
                if limit.name == history.name:
                    where = _as_filter(limit.by, HIDDEN_VALUE) if limit.by in policy.sensitive else pause.where
                    since_ms, until_ms = map(self._time.wall_ms, (pause.since_ms, pause.until_ms))
                    yield Pause(pause.task, where, since_ms, until_ms, limit=limit.name)


def _active_pauses(log: ShardLog, now_ms: int) -> Iterator[tuple[LimitHistory, LimitPause]]:
    for history in log.shard.queue.limiter_states.histories.values():
        if history.pause is not None and history.paused_until_ms > now_ms:
            yield history, history.pause


def _next_version(log: ShardLog) -> Version:
    return Version(log.shard.epoch, log.last_index + 1)


def _store(log: ShardLog, changes: list[LimitHistory]) -> None:
    # The log format has no entry type for pauses, so they are stored as an import.
    if changes:
        log.append(Imported(log.id, Chunk(limit_histories=changes)))


def _as_filter(name: str, value: bytes) -> bytes:
    """Encode `{name: value}` as MessagePack. Return `NO_PARAMS` if `name` is not a parameter or `value` is a hash."""
    key = name.encode()
    if not (name.isidentifier() and len(key) < 32 and 0 < len(value) <= VALUE_MAX_BYTES):
        return NO_PARAMS
    return bytes([0x81, 0xA0 + len(key)]) + key + value
