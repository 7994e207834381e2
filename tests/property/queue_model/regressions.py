"""Bugs that the model test must detect. Each replaces one function of zhero."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from zhero._core.calls import admission, job_calls, override_upkeep, tasks, unique
from zhero._core.calls.tasks import current_policies
from zhero._core.dispatch import final_entries as failure_handlers
from zhero._core.dispatch.primary import dispositions, limit_pauses
from zhero._core.dispatch.primary import unique as unique_upkeep
from zhero._core.dispatch.primary.unique import UniqueUpkeep
from zhero._core.dispatch.primary.workers import HostLimits
from zhero._core.dispatch.workflows import step_values
from zhero._core.engine.ports.disk import DiskPort
from zhero._core.shard import job_info
from zhero._core.shard import unique as unique_index
from zhero._core.shard.fifo import FifoOrder
from zhero._core.shard.queue import JobQueue
from zhero._core.shard.ready import ReadyQueue
from zhero._runtime.storage.inbox import relay
from zhero._runtime.storage.inbox.relay import held_parts

from .reference import Definition, Limit, Override, Unique


class Regression(NamedTuple):
    """A bug, and a short example that shows it.

    Attributes:
        patch: The arguments for `monkeypatch.setattr`.
        symptom: A pattern for the errors that the bug can cause.
        tasks: The definitions of the tasks "a" and "b" in the example.
        calls: The rules of the state machine that the example calls, each with its arguments.
        has_queues: Whether the node in the example has named queues.
        has_journal: Whether it has a journal, and therefore an inbox.
    """

    patch: tuple[object, str, Any]
    symptom: str
    tasks: tuple[Definition, Definition]
    calls: list[tuple[Any, ...]]
    has_queues: bool = False
    has_journal: bool = False


add_to_line, replace_job, take_from = FifoOrder.add, unique.Replaced, ReadyQueue._take_from


def keep_first_limits(member_list: Any, previous: Any, *others: Any) -> Any:
    current = current_policies(member_list, previous, *others)
    return {task: policy._replace(limits=previous.get(task, policy).limits) for task, policy in current.items()}


def keep_first_queue(member_list: Any, previous: Any, *others: Any) -> Any:
    current = current_policies(member_list, previous, *others)
    return {task: policy._replace(queue=previous.get(task, policy).queue) for task, policy in current.items()}


def rank_by_task(self: FifoOrder, job: Any, work: Any, keys: Any, priority: int, age: Any) -> bool:
    return add_to_line(self, job, work, keys, priority + (work[0] == "a"), age)


def take_first_task(self: ReadyQueue, priority: int, *others: Any) -> Any:
    self._levels[priority] = dict(sorted(self._levels[priority].items()))
    return take_from(self, priority, *others)


def ignore_unusable_result(shard: Any, record: Any, outcome: Any, now_ms: int) -> Any:
    return step_values.entry_for_success(shard, record, replace(outcome, failure=None), now_ms)


def forget_aliases(log: Any, successors: Any, now_ms: int) -> None:
    append_successors(log, [pair for pair in successors if pair[0] in log.shard], now_ms)


def supersede_nothing(log: Any, successors: Any, now_ms: int) -> None:
    append_successors(log, [pair for pair in successors if pair[0] not in log.shard], now_ms)


append_successors = admission.append_successors
WRONG_START = "a job started although|a job should have started"
WRONG_JOBS = "the jobs differ"
PLAIN = Definition()
REPLACE = Definition(retries=1, unique=Unique(True, "replace"))
ONE_AT_A_TIME = Definition(limits=(Limit("task", running=1),))
IN_ORDER, ONE_SHARED = (Definition(limits=(Limit("shared", **item),)) for item in ({"in_order": True}, {"running": 1}))
PER_KEY = Definition(limits=(Limit("key", running=1), Limit("shared", running=2)))
TOGGLE_PAUSE = ("pause_or_resume", "a", None)
OLD, NEW = ("enqueue", "a", 1, "old"), ("enqueue", "a", 1, "new")

REGRESSIONS = {
    "a deploy does not change the limits": Regression(
        (tasks, "current_policies", keep_first_limits),
        WRONG_START,
        (PLAIN, PLAIN),
        [TOGGLE_PAUSE, OLD, NEW, ("deploy", "a", ONE_AT_A_TIME), TOGGLE_PAUSE],
    ),
    "a deploy does not change the unique keys": Regression(
        (UniqueUpkeep, "_follow_policies", lambda *_: None),
        f"{WRONG_JOBS}|{WRONG_START}|duplicate|AlreadyQueued",
        (PLAIN, PLAIN),
        [TOGGLE_PAUSE, OLD, ("deploy", "a", REPLACE), NEW],
    ),
    "a deploy does not hide sensitive values": Regression(
        (job_info, "sensitive_names", lambda header, data, policies: header.sensitive),
        WRONG_JOBS,
        (PLAIN, PLAIN),
        [TOGGLE_PAUSE, OLD, ("deploy", "a", Definition(is_sensitive=True))],
    ),
    "FIFO order holds only within a task": Regression(
        (FifoOrder, "add", rank_by_task),
        WRONG_START,
        (IN_ORDER, IN_ORDER),
        [OLD, ("enqueue", "b", 1, "old"), NEW, ("finish", 0, "return")],
    ),
    "a task goes first at every turn": Regression(
        (ReadyQueue, "_take_from", take_first_task),
        "another task keeps the shared limit",
        (ONE_SHARED, ONE_SHARED),
        [("enqueue_several", [("a", 1)] * 7 + [("b", 1)]), ("finish_several", 0, ["return"] * 7)],
    ),
    "TooMany pauses all limits": Regression(
        (limit_pauses, "limits_to_pause", lambda task, limits: list(limits)),
        WRONG_START,
        (PER_KEY, PLAIN),
        [OLD, ("finish", 0, "too many"), ("enqueue", "a", 2, "new")],
    ),
    "an older job runs again after a newer one": Regression(
        (unique_upkeep, "append_successors", supersede_nothing),
        f"{WRONG_JOBS}|{WRONG_START}|replaced|retry",
        (REPLACE, PLAIN),
        [OLD, NEW, ("finish", 1, "return"), ("finish", 0, "bug"), ("advance", 300)],
    ),
    "a replacement keeps the old options": Regression(
        (unique, "Replaced", lambda *values, header: replace_job(*values)),
        f"{WRONG_JOBS}|wrong arguments",
        (REPLACE, PLAIN),
        [TOGGLE_PAUSE, OLD, NEW, TOGGLE_PAUSE],
    ),
    "the id of a duplicate is forgotten": Regression(
        (admission, "append_successors", forget_aliases),
        "is not known|cannot cancel",
        (REPLACE, PLAIN),
        [TOGGLE_PAUSE, OLD, (*NEW, 0, None, True)],
    ),
    "a workflow continues without a result": Regression(
        (dispositions, "entry_for_success", ignore_unusable_result),
        f"wrong arguments|{WRONG_START}|should fail|did not finish",
        (PLAIN, PLAIN),
        [("enqueue_flow", ["a", "b", "b"], 1, ""), ("finish", 0, "return unsendable")],
    ),
    "a deploy does not change the queue": Regression(
        (tasks, "current_policies", keep_first_queue),
        f"{WRONG_JOBS}|{WRONG_START}",
        (PLAIN, PLAIN),
        [TOGGLE_PAUSE, OLD, NEW, ("deploy", "a", Definition(queue="video")), TOGGLE_PAUSE],
        has_queues=True,
    ),
    "a limit per host is ignored": Regression(
        (HostLimits, "blocked_tasks", lambda *_: {}),
        WRONG_START,
        (Definition(limits=(Limit("shared", running=1, per="host"),)), PLAIN),
        [OLD, NEW],
    ),
    "a paused job does not expire": Regression(
        (JobQueue, "_add_deadlines", lambda *_: None),
        f"{WRONG_JOBS}|{WRONG_START}|timed out",
        (Definition(expires_ms=33), PLAIN),
        [TOGGLE_PAUSE, OLD, ("advance", 100)],
    ),
    "a retry runs beside its duplicate": Regression(
        (job_calls, "is_duplicate_retry", lambda *_: False),
        "wrong answer to retry",
        (Definition(unique=Unique(True, "keep")), PLAIN),
        [OLD, ("finish", 0, "bug"), NEW, ("retry", 0)],
    ),
    "an expiry hides a failure": Regression(
        (failure_handlers, "last_failure", lambda *_: None),
        f"{WRONG_JOBS}|the calls of the failure handler differ",
        (Definition(retries=1, expires_ms=33), PLAIN),
        [OLD, ("finish", 0, "bug"), ("advance", 300)],
    ),
    "the inbox drops a delay": Regression(
        (relay, "_with_remaining_delay", lambda stored: replace(stored.call, delay_ms=0)),
        f"{WRONG_JOBS}|{WRONG_START}",
        (REPLACE, PLAIN),
        [("enqueue_while_stopped", [("a", 1, 0, 0), ("a", 1, 55, 0)])],
        has_journal=True,
    ),
    "a job from the journal starts before the inbox is read": Regression(
        (DiskPort, "set_blocker", lambda *_: None),
        f"{WRONG_JOBS}|{WRONG_START}|wrong arguments|replaced",
        (replace(REPLACE, limits=ONE_AT_A_TIME.limits), PLAIN),
        [("enqueue", "a", 2, "other"), OLD, ("enqueue_while_stopped", [("a", 1, 0, 0)])],
        has_journal=True,
    ),
    "a job loses its retries to a waiting job": Regression(
        (unique_upkeep, "_stands_by", lambda *_: False),
        WRONG_JOBS,
        (REPLACE, PLAIN),
        [OLD, (*NEW, 405), ("finish", 0, "bug"), ("cancel", 1), ("advance", 300)],
    ),
    "an expired retry counts as a try": Regression(
        (failure_handlers, "replace", lambda value, tries=0, **changes: replace(value, **changes)),
        WRONG_JOBS,
        (replace(REPLACE, expires_ms=33), PLAIN),
        [OLD, ("finish", 0, "snooze"), NEW, ("advance", 300), ("finish", 0, "bug"), ("advance", 300)],
    ),
    "replaced calls from the inbox postpone a retry": Regression(
        (relay, "held_parts", lambda *values: [replace(held, is_replaced=False) for held in held_parts(*values)]),
        f"{WRONG_JOBS}|{WRONG_START}",
        (REPLACE, PLAIN),
        [OLD, ("finish", 0, "bug"), ("enqueue_while_stopped", [("a", 1, 0, 0), ("a", 1, 0, 0)]), ("advance", 300)],
        has_journal=True,
    ),
    "an expired job absorbs a call": Regression(
        (unique_index, "can_run", lambda *_: True),
        f"{WRONG_JOBS}|{WRONG_START}",
        (Definition(unique=Unique(True, "keep"), expires_ms=33), PLAIN),
        [TOGGLE_PAUSE, OLD, ("enqueue_while_stopped", [("a", 1, 0, 0), ("a", 1, 0, 603)], 200)],
        has_journal=True,
    ),
    "an expired call replaces a job": Regression(
        (unique, "is_void", lambda *_: False),
        f"{WRONG_JOBS}|{WRONG_START}",
        (REPLACE, PLAIN),
        [(*OLD, 405), ("enqueue_while_stopped", [("a", 1, 0, 0), ("a", 1, 0, 33)], 40)],
        has_journal=True,
    ),
    "new arguments hide a failure": Regression(
        (failure_handlers, "last_failure", lambda record: record.outcome if record.tries else None),
        f"{WRONG_JOBS}|the calls of the failure handler differ",
        (replace(REPLACE, expires_ms=153, has_handler=True), PLAIN),
        [OLD, ("finish", 0, "bug"), TOGGLE_PAUSE, NEW, ("advance", 300)],
        has_queues=True,
    ),
    "a cancelled call ends the retries of a failed job": Regression(
        (unique, "is_newer", lambda *_: False),
        "wrong answer to retry",
        (replace(REPLACE, retries=0), PLAIN),
        [OLD, ("finish", 0, "bug"), (*NEW, 405), ("retry", 0), ("cancel", 0), ("retry", 0)],
    ),
    "a snooze counts as a failure": Regression(
        (failure_handlers, "SNOOZE_KINDS", ()),
        f"{WRONG_JOBS}|the calls of the failure handler differ",
        (replace(REPLACE, retries=0, at_most_once=True, expires_ms=33), PLAIN),
        [OLD, ("finish", 0, "snooze"), NEW, TOGGLE_PAUSE, ("advance", 1100)],
    ),
    "the override of a limit is ignored": Regression(
        (override_upkeep, "with_overrides", lambda declared, *_: declared),
        "a job should have started|a job started although",
        (Definition(limits=(Limit("key", 1),)), PLAIN),
        [("enqueue_several", [("a", 1), ("a", 1)]), ("override", 0, 0, Override(3))],
    ),
    "a failure is not handled": Regression(
        (failure_handlers, "_handler_job", lambda *_: None),
        "the calls of the failure handler differ",
        (Definition(has_handler=True), PLAIN),
        [OLD, ("finish", 0, "bug")],
        has_queues=True,
    ),
}
