"""Checks that all engines become idle at the end of a simulation, and keep nothing that they no longer need (P6).

An engine is *idle* if no failover, handoff or recovery is in progress. A *leftover* is one of these:

- A replica of a shard that no live node serves.
- A copy of a shard that is neither served nor a replica, such as the chunks of a handoff that broke off.
- The id of a finished job anywhere outside a shard, such as in an assignment or among the waiting callers.

The last two are found by following the engine's references, so the search also covers state that is added later.
Periodic tasks keep running and cause such things for a moment. Only a finding that never goes away is a violation.
"""

import gc
from collections import deque
from collections.abc import Container, Iterator
from enum import Enum
from typing import cast

from zhero._core.dispatch.worker.assignments import Assignment
from zhero._core.journal.compaction import Compaction
from zhero._core.shard.shard import Shard
from zhero._model.rules.erasures import Erasures
from zhero._model.schema.ids import JobId
from zhero._model.schema.values import Header

from ..processes.node import SimNode
from ..trace import format_job_id, format_value

_CACHES = {
    "Admission._handed_off": "recognizes repeated enqueue calls for a minute after a handoff",
    "RejectedJobs.jobs": "remembers a bounded number of jobs that were returned unstarted",
    "Departures.restored": "keeps the bounded final reports of the last stop, because a primary may still be absent",
    "Admission.forwarded": "remembers a bounded number of calls, so that a repetition goes to the same shard",
    "Routing._cancelled": "remembers a bounded number of cancellations, to order a later call after them",
    "JournalWriter.final_reports": "writes those reports again with each change of the metadata",
    "LimiterStates._started": "names the last job of each slow rate, for a bounded number of rates",
    "LimitHistory.started_by": "is the source of `LimiterStates._started`",
    "PoolUsage._pool_by_job": "drops the finished jobs of a worker when further jobs are assigned to it",
}
"""The fields that keep finished jobs or old shards on purpose, each with the reason."""


def find_leftovers(live_nodes: list[SimNode], finished: Container[JobId]) -> set[str]:
    """Describe everything that the engines are still doing or holding, although they should not.

    Args:
        finished: The jobs that have finished or were lost, and that no shard contains.
    """
    served = {log.id for node in live_nodes for log in node.engine.status.shards}
    found: set[str] = set()
    for node in live_nodes:
        engine = node.engine
        is_stable = engine.status.is_stable or (not engine.status.has_quorum and not engine.status.is_failover_pending)
        if not is_stable or any(engine.status.shards.get_active(log.id) is None for log in engine.status.shards):
            found.add(f"{node.address} is still busy with a failover, a handoff or its recovery")
        for shard_id, replica in engine.status.replicas:
            if shard_id not in served:
                found.add(f"{node.address} keeps a replica of {format_value(shard_id)}, which no node serves")
            elif not replica.is_in_sync:
                found.add(f"{node.address} keeps an incomplete replica of {format_value(shard_id)}")
        found.update(f"{node.address} keeps {leftover}" for leftover in _search(node, finished))
    return found


def _search(node: SimNode, finished: Container[JobId]) -> Iterator[str]:
    """Follow all references of an engine, and describe the unused shards and the finished jobs among them."""
    engine = node.engine
    in_use = [*[log.shard for log in engine.status.shards], *[replica.shard for _, replica in engine.status.replicas]]
    visited = {id(shard) for shard in in_use}
    pending = deque[tuple[object, str]]([(engine, "Engine")])
    while pending:
        holder, holder_name = pending.popleft()
        for item, name in _references(holder, holder_name):
            if type(item) is int:
                if JobId(item) in finished:
                    yield f"the finished job {format_job_id(JobId(item))} in {name}"
            elif id(item) not in visited and name not in _CACHES:
                visited.add(id(item))
                if isinstance(item, Shard):
                    yield f"an unused copy of a shard of {format_value(item.primary)} in {name}"
                elif _is_component(item) or _is_container(item):
                    pending.append((item, name))


def _references(holder: object, holder_name: str) -> list[tuple[object, str]]:
    """Return the objects to which `holder` refers, each with the name of the field through which it was reached."""
    if _is_component(holder) and hasattr(holder, "__dict__"):
        return [(item, f"{type(holder).__name__}.{field}") for field, item in vars(holder).items()]
    if holder_name == "Assignments.unacked" and isinstance(holder, dict):
        # A worker keeps a report while its shard has no primary. The old primary may return with its journal, and would
        # then run the job again.
        assignments = cast("dict[JobId, Assignment]", holder)
        return [(job, holder_name) for job, assignment in assignments.items() if not assignment.is_orphaned]
    return [(item, holder_name) for item in gc.get_referents(holder)]


_PACKAGES = ("zhero._core.", "zhero._model.schema.", "zhero._model.rules.")
"""The packages whose objects make up the state of an engine."""


def _is_container(item: object) -> bool:
    return isinstance(item, dict | list | tuple | set | frozenset | deque)


def _is_component(item: object) -> bool:
    # A `Compaction` describes the contents of the journal, where a finished job stays until the next compaction.
    # A `Header` can be cached after its last job has finished, and names the workflow of a step.
    # `Erasures` names each job that was erased by its id, because an absent member may return with it.
    is_exempt = isinstance(item, Enum | Compaction | Header | Erasures)
    return type(item).__module__.startswith(_PACKAGES) and not is_exempt
