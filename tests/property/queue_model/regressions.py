"""Bugs that the model test must detect. Each replaces one function of zhero."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from zhero.core.api import admission, policies, tasks, unique
from zhero.core.dispatch import dispositions, limit_pauses, step_results
from zhero.core.dispatch.unique import UniqueUpkeep
from zhero.core.jobs.fifo import FifoOrder
from zhero.core.jobs.store import JobStore
from zhero.runtime.execution.handlers import Handler


class Regression(NamedTuple):
    """The arguments for `monkeypatch.setattr`, and a pattern for the errors that the bug can cause."""

    patch: tuple[object, str, Any]
    symptom: str


add_to_line, replace_job = FifoOrder.add, unique.Replaced


def keep_first_limits(member_list: Any, previous: Any) -> Any:
    current = policies.current_policies(member_list, previous)
    return {task: policy._replace(limits=previous.get(task, policy).limits) for task, policy in current.items()}


def rank_by_task(self: FifoOrder, job: Any, work: Any, keys: Any, priority: int, age: Any) -> bool:
    return add_to_line(self, job, work, keys, priority + (work[0] == "a"), age)


def ignore_unusable_result(shard: Any, record: Any, outcome: Any, now_ms: int) -> Any:
    return step_results.entry_for_success(shard, record, replace(outcome, failure=None), now_ms)


def forget_aliases(log: Any, successors: Any, now_ms: int) -> None:
    append_successors(log, [pair for pair in successors if pair[0] in log.shard], now_ms)


def supersede_nothing(log: Any, successors: Any, now_ms: int) -> None:
    append_successors(log, [pair for pair in successors if pair[0] not in log.shard], now_ms)


append_successors = admission.append_successors
WRONG_START = "a job started although|a job should have started"
WRONG_JOBS = "the jobs differ"
REGRESSIONS = {
    "a deploy does not change the limits": Regression((tasks, "current_policies", keep_first_limits), WRONG_START),
    "a deploy does not change the unique keys": Regression(
        (UniqueUpkeep, "_follow_policies", lambda *_: None), f"{WRONG_JOBS}|{WRONG_START}|duplicate|AlreadyQueued"
    ),
    "a deploy does not hide sensitive values": Regression(
        (JobStore, "_sensitive", lambda self, header: header.sensitive), WRONG_JOBS
    ),
    "FIFO order holds only within a task": Regression((FifoOrder, "add", rank_by_task), WRONG_START),
    "TooMany pauses all limits": Regression(
        (limit_pauses, "limits_to_pause", lambda task, limits: list(limits)), WRONG_START
    ),
    "a timed-out thread releases its permit": Regression(
        (Handler, "blocks_other_runs", lambda *_: False), f"{WRONG_JOBS}|{WRONG_START}"
    ),
    "an older job runs again after a newer one": Regression(
        (admission, "append_successors", supersede_nothing), f"{WRONG_JOBS}|{WRONG_START}|replaced|retry"
    ),
    "a replacement keeps the old options": Regression(
        (unique, "Replaced", lambda *values, header: replace_job(*values)), f"{WRONG_JOBS}|wrong arguments"
    ),
    "the id of a duplicate is forgotten": Regression(
        (admission, "append_successors", forget_aliases), "is not known|cannot cancel"
    ),
    "a workflow continues without a result": Regression(
        (dispositions, "entry_for_success", ignore_unusable_result), f"wrong arguments|{WRONG_START}|should fail"
    ),
}
