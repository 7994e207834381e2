"""The header of a new job: its task's options, combined with the validated options of the enqueue call."""

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache

from zhero._model.schema.call_shapes import find_parameters, find_shape
from zhero._model.schema.definitions import Definition, parse_definition
from zhero._model.schema.idempotency import with_custom_id
from zhero._model.schema.limits import DURATION_MAX_MS
from zhero._model.schema.payloads import CarriedHeaders
from zhero._model.schema.queues import is_queue_name
from zhero._model.schema.requests import Enqueue, NewStep
from zhero._model.schema.schedules import scheduled_run_of
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.tags import are_labels
from zhero._model.schema.values import Header, TaskSpec

TAGGED_MAX_COUNT = 20_000
"""The number of headers with tags that are kept for reuse."""


class JobHeaders:
    """Creates the headers of new jobs. Calls with the same options get the same object.

    Args:
        specs: The tasks of the cluster.
        signatures: The signatures of the tasks whose parameters differ between members.
    """

    def __init__(self, specs: Mapping[str, TaskSpec], signatures: Mapping[str, Definition]) -> None:
        self.specs = specs
        self.signatures = signatures
        # Keyed by task, priority, announce, function and definition.
        self._shared: dict[tuple[str, int | None, bool | None, str, str], Header] = {}
        self._tagged: dict[tuple[int, CarriedHeaders], tuple[Header, Header]] = {}

    def clear_cache(self) -> None:
        """Forget the shared headers, because the task definitions have changed."""
        self._shared.clear()

    def for_call(self, call: Enqueue, wall_ms: int) -> Header:
        """Return the header of the jobs of a valid call."""
        if call.task in self.signatures:
            definition = self._definition_in_deploy(call)
        else:
            definition = call.definition and _generalize(call.definition, self.specs[call.task].definition)
        cache_key = (call.task, call.priority, call.announce, call.function, definition)
        header = self._shared.get(cache_key)
        if header is None:
            header = self._shared[cache_key] = self._create(call, definition)
        if call.carried:
            header = self._with_carried(header, call.carried)
        if call.key:
            header = header.with_key(call.key, call.call_id)
            if call.result_ttl_ms and call.result_ttl_ms > header.result_ttl_ms and not call.steps:
                header = replace(header, result_ttl_ms=min(call.result_ttl_ms, DURATION_MAX_MS))
        elif call.keyed and call.merged is None and call.task != MESSAGE_TASK:
            header = with_custom_id(header, "", call.call_id)
        if call.queue or call.expires_ms or header.expires_ms:
            header = with_job_options(header, call, wall_ms)
        return header

    def _with_carried(self, header: Header, carried: CarriedHeaders) -> Header:
        """Return a header with carried headers. Calls that have only the same tags get the same object."""
        if (found := self._tagged.get(key := (id(header), carried))) is None:
            found = header, header.with_carried(carried)  # The reference to `header` keeps its id in use.
            if are_labels(carried):
                self._tagged = self._tagged if len(self._tagged) < TAGGED_MAX_COUNT else {}
                self._tagged[key] = found
        return found[1]

    def _create(self, call: Enqueue, definition: str) -> Header:
        spec = self.specs[call.task]
        renamed_from = parse_definition(spec.definition).renamed_from
        required = parse_definition(definition or call.function)._replace(renamed_from=renamed_from)
        if spec.scope == "all":  # A broadcast goes to every member that can run it, whatever its version.
            required = required._replace(version=0)
        return replace(
            spec.header(),
            priority=spec.priority if call.priority is None else call.priority,
            inherits_priority=call.priority is None,
            announce=spec.announce if call.announce is None else call.announce,
            function=call.function,
            definition=required.text if definition or renamed_from else "",
        )

    def _definition_in_deploy(self, call: Enqueue) -> str:
        """Return the task signature to store with the call's jobs, reduced to the parameters that the jobs really pass.

        This method is used during a rolling deploy, while the task's parameters differ between members.
        """
        # A job is assigned only to members whose task accepts the stored parameters. Leaving out the unused parameters
        # lets members with old code run the job too. At other times, jobs store the task's whole signature, which costs
        # nothing per job and keeps all jobs of a task in one queue.
        definition = parse_definition(call.definition) if call.definition else self.signatures[call.task]
        return definition.called_with(b"".join([params for _, params in call.jobs])).text


@lru_cache(maxsize=4_096)
def _generalize(definition: str, task_definition: str) -> str:
    """Replace the shape of a call with the parameters that accept it, which keeps all jobs of a task in one queue."""
    job = parse_definition(definition)
    shape, parameters = find_shape(job.required), find_parameters(parse_definition(task_definition).optional)
    if shape is None or parameters is None or not parameters.accepts(shape):
        return definition
    return job._replace(required=(parameters.word,)).text


# --- job options ------------------------------------------------------------------------------------------------------
# The options `queue`, `expires` and `extra` of an enqueue call: their validation, and their place in the header.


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
