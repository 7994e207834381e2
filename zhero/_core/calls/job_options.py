"""The options `queue`, `expires` and `extra` of an enqueue call: their validation, and their place in the header."""

from dataclasses import replace

from zhero._model.schema.definitions import parse_definition
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.queues import is_queue_name
from zhero._model.schema.requests import Enqueue, NewStep
from zhero._model.schema.scheduled_runs import scheduled_run_of
from zhero._model.schema.values import Header, TaskSpec


def check_job_options(call: Enqueue | NewStep, spec: TaskSpec | None) -> str | None:
    """Return what is wrong with the queue, the expiry or the deduplication rule of new jobs, or None."""
    if call.queue and not is_queue_name(call.queue):
        return f"{call.queue[:100]!r} is not a valid name for a queue"
    if call.queue and spec is not None and spec.scope == "all":
        return f"task {spec.name} runs on every node, whichever queues the node serves: remove `queue`"
    if not -1 <= (call.expires_ms or 0) <= DURATION_MAX_MS:
        return "`expires` is out of range"
    # A caller that has only the task's name cannot check its rule. With a misspelled name, all jobs are duplicates.
    if type(call) is Enqueue and call.unique is not None and not call.definition and spec is not None:
        code = parse_definition(spec.definition)
        unknown = [name for name in call.unique.by if name not in (*code.required, *code.optional)]
        if unknown and code.has_signature and not code.takes_any:
            return f"task {spec.name}: unique: the function has no parameter {unknown[0][:100]!r}"
    return None


def with_job_options(header: Header, call: Enqueue, wall_ms: int) -> Header:
    """Return `header` with the queue and the deadline of the jobs of `call`."""
    expires_ms, scheduled = call.expires_ms or header.expires_ms, scheduled_run_of(call.carried)
    late_ms = call.overdue_ms if scheduled is None else wall_ms - scheduled.planned_at_ms
    late_ms = min(max(0, late_ms), DURATION_MAX_MS)
    return replace(
        header,
        queue=call.queue or header.queue,
        has_own_queue=bool(call.queue),
        expires_ms=expires_ms,
        due_after_ms=call.delay_ms - late_ms if expires_ms else 0,
    )
