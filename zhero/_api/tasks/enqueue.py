"""The one path by which this process enqueues jobs.

1. `prepare` checks the arguments against the task and encodes them, so that a later change to them has no effect. Its
   errors contain no sensitive values. A single job is a batch of one.
2. `submit` gives the jobs their ids, sends one `Enqueue` call inside the middleware, and returns the `Job` handles.
   `submit_sync` blocks a thread until then, and `submit_soon` does not wait for the reply. `submit_to` passes the
   call to an outbox instead.

Time can pass between the two steps, for example until a transaction commits or a workflow is complete.
"""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import Context, copy_context
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

from zhero._model.codec.sizes import any_larger_than
from zhero._model.codec.values import encode_all
from zhero._model.schema.ids import NO_JOB, JobId, keyed_id, step_id
from zhero._model.schema.limits import KEY_MAX_LENGTH, PAYLOAD_MAX_BYTES, Limits
from zhero._model.schema.payloads import DEPTH_HEADER, NO_PARAMS, CarriedHeaders, context_headers, depth_of
from zhero._model.schema.requests import Accepted, Answer, Enqueue, NewStep
from zhero._model.schema.schedules import check_periodic_enqueue
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.tags import Tags, tag_headers, tags_of
from zhero._model.schema.workflows import StepSpec
from zhero._model.views.redaction import Redactor
from zhero._runtime.channel import Channel, explain
from zhero._runtime.executor.context import RUNNING
from zhero._runtime.executor.lost_context import calling_tags
from zhero._system.errors import ParamsInvalid
from zhero._system.lazy_dataclass import dataclass

from .job import Job, ResultLoader
from .job_context import StoredContext, sets_context
from .job_options import NO_OPTIONS
from .middleware import Carry, Middleware, run_enqueue_hooks, with_carried
from .running_nodes import require_own_function, test_nodes
from .shell_values import guess_values
from .tags import with_inherited
from .template import HubBase, JobTemplate

Ask = Callable[[Enqueue], Awaitable[Answer]]

BATCH_MAX_COUNT = Limits().batch_max_count
_NO_MIDDLEWARE = nullcontext()


class PreparedFlow(NamedTuple):
    """The steps of a workflow, in the order of their numbers. `Enqueue` describes the other fields."""

    steps: list[tuple[StepSpec, Prepared]]
    result_step: int
    result_ttl_ms: int | None


@dataclass(slots=True)
class Prepared:
    """Jobs of one task that are ready to be submitted.

    Attributes:
        params: The encoded arguments of each job.
        ids: The ids of the jobs, if the caller has reserved them with `Channel.take_ids`.
        texts: Arguments from a command line, which the node that has the task parses.
        flow: The steps, if the only job represents a workflow.
        variables: The context variables that the middleware sees, or None for those of the caller of `submit`.
        stored: The context that the jobs get in place of the caller's.
        parent: The job that invokes these jobs.
        inherited: The tags of the job that has prepared these jobs. `stored` replaces them.
    """

    template: JobTemplate
    params: list[bytes]
    ids: Sequence[JobId] = ()
    texts: dict[str, str] | None = None
    flow: PreparedFlow | None = None
    variables: Context | None = None
    stored: StoredContext | None = None
    parent: JobId = NO_JOB
    inherited: Tags = ()

    def deferred(self, hub: HubBase | None) -> Prepared:
        """Return a copy for other code to submit later, for example after a commit, in the current context.

        Raises:
            ParamsInvalid: `submit` would raise this error, when the caller can no longer react to it.
        """
        template, options = self.template, self.template.options
        if template.definition is not None and template.definition.options.spec.is_periodic and not options.is_extra:
            has_queue_or_expiry = bool(options.queue or options.expires_ms or options.expires_at_ms)
            if problem := check_periodic_enqueue(template.task, self.params, has_queue_or_expiry):
                raise ParamsInvalid(problem)
        current_context(hub, template)
        return replace(self, variables=copy_context())


# --- preparing --------------------------------------------------------------------------------------------------------


def prepare(
    hub: HubBase | None, template: JobTemplate, batch: Iterable[Mapping[str, Any]], *, is_partial: bool = False
) -> Prepared:
    """Check and encode the arguments of jobs.

    Args:
        hub: The node or client whose size limit and clock apply, or None if it is not known yet.
        batch: One dict of arguments for each job.
        is_partial: Whether other steps of a workflow supply the remaining arguments.

    Raises:
        ParamsInvalid: The arguments do not match the task, cannot be encoded or are too large, or the options do not
            fit the batch or the current time.
    """
    if test_nodes:
        test_nodes[-1]._find_in_application(template)
    if hub is not None:
        require_own_function(hub, template)
    task, options = template.task, template.options
    if task == MESSAGE_TASK:
        raise ParamsInvalid(f"the task {MESSAGE_TASK} is reserved: send a message with `Message.send` or `zhero send`")
    max_bytes = PAYLOAD_MAX_BYTES if hub is None else hub._payload_max_bytes
    if type(batch) is list:
        params = encode_params(template, batch, max_bytes, is_partial)  # pyright: ignore[reportUnknownArgumentType]
    else:  # A generator may change one dict and yield it again, and it may never end.
        params = list[bytes]()
        for item in _in_one_context(hub, template, islice(_iterate(task, batch), BATCH_MAX_COUNT + 1)):
            params += encode_params(template, [item], max_bytes, is_partial)
    if len(params) > BATCH_MAX_COUNT:
        raise ParamsInvalid(f"task {task}: the batch has more than {BATCH_MAX_COUNT} jobs: split it into several calls")
    if len(params) > 1 and options.key is not None:
        raise ParamsInvalid(
            f"task {task}: the id {options.key!r} identifies one job, but the batch has {len(params)} jobs"
        )
    if hub is not None and (options.run_at_ms is not None or options.expires_at_ms is not None):
        options.times_ms(hub._channel.wall_ms())  # An error at the time of `submit` can be too late for the caller.
    if (inherited := calling_tags()) and options.tags:
        with_inherited(options.tags, inherited)  # For the same reason, check their number now.
    return Prepared(template, params, inherited=inherited)


def _in_one_context(hub: HubBase | None, template: JobTemplate, batch: Iterable[Any]) -> Iterator[Any]:
    """Yield the items of a batch, and then check that it has produced them in the context that its jobs will get."""
    contexts, variables = set[CarriedHeaders](), list[Context]()
    middleware = (hub._enqueue_middleware if hub else ()) + template.middleware
    has_hooks = any(type(item) is not Carry and sets_context(item) for item in middleware)
    for item in batch:
        contexts.add(current_context(hub, template))
        variables += [copy_context()] if has_hooks else []
        yield item
    last = copy_context()  # It is unknown which variables a custom hook reads.
    has_changed = any(seen.get(item) is not last.get(item) for seen in variables for item in (*seen, *last))
    if has_changed or contexts - {current_context(hub, template)}:
        raise ParamsInvalid(
            f"task {template.task}: the batch changes a context variable, but all jobs of one call get the same "
            "headers: enqueue the jobs of each context in a separate call, or pass a list if they share the current one"
        )


def current_context(hub: HubBase | None, template: JobTemplate) -> CarriedHeaders:
    """Return the option `headers` with the current values of the `Carry` variables, or raise `ParamsInvalid`."""
    middleware = (hub._enqueue_middleware if hub else ()) + template.middleware
    return with_carried(template.task, template.options.headers, middleware)


def context_hooks(hub: HubBase, template: JobTemplate) -> list[Middleware]:
    """Return the enqueue hooks that can give a job a context."""
    return [*filter(sets_context, hub._enqueue_middleware + template.middleware)]


def schedule_context(hub: HubBase, template: JobTemplate, name: str) -> CarriedHeaders:
    """Return the headers that the dynamic schedule `name` stores for its jobs, or raise `ParamsInvalid`.

    They include the tags.
    """
    tags = tag_headers(with_inherited(template.options.tags, calling_tags()))
    headers = current_context(hub, template) + tags
    hooks = context_hooks(hub, template)

    def ask_hooks() -> set[tuple[str, str]]:
        call = Enqueue(template.task, [(next(hub._channel.ids), NO_PARAMS)], carried=template.options.headers + tags)
        with run_enqueue_hooks(call, hooks):
            return {*context_headers(call.carried), *tag_headers(tags_of(call.carried))}

    try:
        # A header that differs between two calls, such as an id, is no context. The worker's hook sets it for each run.
        return tuple((dict(headers) | dict(ask_hooks() & ask_hooks())).items())
    except Exception as error:  # A hook may need a request, whereas a program can call `plan` at its start.
        if template.options.headers or template.options.tags:
            return headers
        raise ParamsInvalid(
            f"dynamic schedule {name!r}: an enqueue hook has raised {error!r}, so the context of its jobs is unknown: "
            "pass `headers` or `tags`"
        ) from error


def prepare_texts(hub: HubBase, template: JobTemplate, params: Mapping[str, Any], texts: dict[str, str]) -> Prepared:
    """Prepare one job from the command line or the dashboard. `params` came from JSON, and `texts` are unparsed."""
    if template.definition is not None:
        signature, sensitive = template.definition.signature, template.definition.options.spec.sensitive
        prepared = prepare(hub, template, [signature.read_typed(template.task, params, texts, sensitive)])
    else:
        prepared = replace(prepare(hub, template, [{**params, **guess_values(texts)}]), texts=texts)
    return replace(prepared, stored=StoredContext(template.options, is_complete=True))  # not the operator's


def _iterate(task: str, batch: Any) -> Iterable[Any]:
    try:
        items: Iterable[Any] = iter(batch)
    except TypeError:
        raise ParamsInvalid(f"task {task}: expected an iterable of dicts, not {type(batch).__name__}") from None
    return items


def encode_params(
    template: JobTemplate, batch: Sequence[Any], max_bytes: int | None, is_partial: bool = False
) -> list[bytes]:
    """Do the part of `prepare` that concerns the arguments. With `max_bytes=None`, their size is not limited."""
    task, definition = template.task, template.definition
    plain: list[dict[str, Any]] = []
    try:
        for item in batch:
            params: Mapping[str, Any] = item
            if type(item) is not dict and not isinstance(item, Mapping):
                raise ParamsInvalid(f"task {task}: each job's `params` must be a dict, not {type(params).__name__}")
            plain.append(dict(params) if definition is None else definition.dump(params, is_partial=is_partial))
        return _pack(task, plain, max_bytes)
    except ParamsInvalid as error:
        if definition is None or not (sensitive := definition.options.spec.sensitive):
            raise
        dicts: list[Any] = [params for params in (*batch, *plain) if isinstance(params, Mapping)]
        values = {name: [params[name] for params in dicts if name in params] for name in sensitive}
        raise ParamsInvalid(Redactor(values, sensitive).redact(str(error))) from None


def _pack(task: str, batch: list[dict[str, Any]], max_bytes: int | None) -> list[bytes]:
    # Arguments that are only a little too large are encoded, so that the error can give their exact size.
    if max_bytes is not None and any_larger_than(batch, 2 * max_bytes):
        raise _too_large_error(task, f"over {2 * max_bytes}", max_bytes)
    try:
        encoded = encode_all(batch, "params")
    except ParamsInvalid as error:
        raise ParamsInvalid(f"task {task}: {error}") from error
    for data in encoded:
        if max_bytes is not None and len(data) > max_bytes:
            raise _too_large_error(task, len(data), max_bytes)
    return encoded


def _too_large_error(task: str, size: int | str, max_bytes: int) -> ParamsInvalid:
    return ParamsInvalid(
        f"task {task}: the arguments are {size} bytes when encoded, more than the {max_bytes} allowed (max_payload): "
        "store large data elsewhere and pass its key"
    )


# --- submitting -------------------------------------------------------------------------------------------------------


async def submit(hub: HubBase, prepared: Prepared, ask: Ask | None = None) -> list[Job[Any]]:
    """Send the jobs, and return their handles once the cluster has accepted them. It accepts all of them or none.

    Args:
        ask: Sends the call in place of the hub's channel.

    Raises:
        ZheroError: One of the errors that `Task.enqueue` lists.
    """
    if not prepared.params:
        return []
    channel = hub._channel
    call, ask = _build_call(channel, prepared), ask or channel.ask
    if hub._enqueue_middleware or prepared.template.middleware or prepared.flow:
        with _middleware_around(call, hub, prepared):
            if type(answer := await ask(call)) is not Accepted:
                raise await explain(channel, answer, [job for job, _ in call.jobs])
    elif type(answer := await ask(call)) is not Accepted:
        raise await explain(channel, answer, [job for job, _ in call.jobs])
    load = result_loader(prepared)
    handles: list[Job[Any]] = []
    for index, job in enumerate(answer.jobs):
        # The cluster chooses another id for a duplicate of a unique job, and for a run of a periodic task.
        has_own_id = job == call.jobs[index][0]
        handle: Job[Any] = Job(channel, call.task, job, call.key if has_own_id or answer.existed else "", load)
        if answer.existed:
            handle.existed = len(call.jobs) == 1 or not has_own_id
        handles.append(handle)
    return handles


def submit_sync(hub: HubBase, prepared: Prepared, ask: Ask | None = None) -> list[Job[Any]]:
    """Call `submit` in a thread with no event loop, and block until it returns."""
    channel = hub._channel
    channel.require_can_block()
    return channel.run_command(submit(hub, prepared, ask))


def submit_soon(hub: HubBase, prepared: Prepared) -> Job[Any]:
    """Send one job from any thread without waiting. Raise the errors that this process can foresee."""
    channel = hub._channel
    call = _build_call(channel, prepared)
    call.is_id_exposed = True
    with _middleware_around(call, hub, prepared):
        channel.check_enqueue(call)
        return Job(channel, call.task, call.jobs[0][0], call.key, result_loader(prepared), channel.ask_soon(call))


def submit_to[T](store: Callable[[Enqueue], T], hub: HubBase, prepared: Prepared) -> T:
    """Pass the call to `store` inside the middleware, instead of sending it."""
    call = _build_call(hub._channel, prepared)
    with _middleware_around(call, hub, prepared):
        return store(call)


def _build_call(channel: Channel, prepared: Prepared) -> Enqueue:
    template = prepared.template
    options, key = template.options, template.options.key
    call = Enqueue(template.task, [])
    ids = iter(prepared.ids or (channel.ids if key is None else [keyed_id(call.task, key)]))
    for data in prepared.params:
        call.jobs.append((next(ids), data))
    call.function, call.definition, call.typed = template.function, template.code, prepared.texts
    if options is not NO_OPTIONS:
        call.priority, call.announce, call.unique = options.priority, options.announce, options.unique
        call.queue, call.carried, call.is_extra = options.queue, options.headers, options.is_extra
        call.delay_ms, call.expires_ms = options.times_ms(channel.wall_ms())
        call.run_at_ms = max(0, options.run_at_ms or 0)
    if options.tags or prepared.inherited:
        call.carried += tag_headers(with_inherited(options.tags, () if prepared.stored else prepared.inherited))
    if (running := RUNNING.get(None)) is not None and running.run.header.task == call.task:
        # A child process does not know the job's rule. Other calls go without the field, so that they can be merged.
        call.follows = running.run.job if call.unique or running.run.header.unique or running.node is None else NO_JOB
    if key is not None:
        call.keyed, call.key = True, key if len(key) <= KEY_MAX_LENGTH else ""
        call.parent = prepared.parent
    if prepared.parent and running is not None:
        call.carried = (*call.carried, (DEPTH_HEADER, str(depth_of(running.run.header.carried) + 1)))
    return call


@contextmanager
def _middleware_around(call: Enqueue, hub: HubBase, prepared: Prepared) -> Generator[None]:
    """Enter the middleware of a call. Add a workflow's steps inside it, so that their own middleware comes second."""
    middleware = hub._enqueue_middleware + prepared.template.middleware
    if prepared.stored is not None:
        middleware = prepared.stored.inside(middleware)
    with run_enqueue_hooks(call, middleware, prepared.variables) if middleware else _NO_MIDDLEWARE:
        if (flow := prepared.flow) is not None:
            call.steps = [_build_step(hub, call, spec, step) for spec, step in flow.steps]
            call.result_step, call.result_ttl_ms = flow.result_step, flow.result_ttl_ms
        yield


def _build_step(hub: HubBase, flow: Enqueue, spec: StepSpec, step: Prepared) -> NewStep:
    (data,), template = step.params, step.template
    require_own_function(hub, template)
    if len(data) > hub._payload_max_bytes:  # The hub was not known when the step was prepared.
        raise _too_large_error(template.task, len(data), hub._payload_max_bytes)
    call = _build_call(hub._channel, Prepared(template, [data], [step_id(flow.jobs[0][0], spec.number)]))
    with_inherited(template.options.tags, tags_of(flow.carried))  # checks their number
    if template.middleware:  # It ends here, because the steps are not nested.
        call.carried = tuple(dict((*flow.carried, *call.carried)).items())
        with run_enqueue_hooks(call, template.middleware):
            # The cluster gives the workflow's headers to every step.
            call.carried = tuple([header for header in call.carried if header not in flow.carried])
    return NewStep(
        call.task,
        data,
        spec,
        call.priority,
        call.announce,
        call.function,
        call.definition,
        call.queue,
        call.expires_ms,
        call.carried,
    )


def result_loader(prepared: Prepared) -> ResultLoader | None:
    """Return the function that converts the result of a job to its task's return type, if one is needed."""
    if prepared.flow is None:
        definition = prepared.template.definition
        return None if definition is None else definition.result_loader()
    spec, step = prepared.flow.steps[prepared.flow.result_step - 1]
    load = result_loader(step)
    if load is None:
        return None

    def load_unless_skipped(result: Any) -> Any:
        return None if result is None else load(result)

    return (lambda results: [*map(load_unless_skipped, results)]) if spec.each else load_unless_skipped
