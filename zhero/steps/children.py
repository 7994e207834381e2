"""`Task.invoke`: a call that runs a child job, and saves its outcome in the parent's record.

The call saves a random id for the child before it enqueues anything. Every later run therefore means the same child,
and a job that has lost the entry, by starting afresh or by a retry from a step, gets a new one.
"""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

import functools
import math
import os
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from ..codec.step_record import CHILD_SUFFIX, CallKind, EntryOutcome, RecordEntry
from ..codec.values import decode
from ..core.schema.ids import child_key, display_id
from ..core.schema.requests import CancelJob, WakeJob
from ..core.schema.values import CHILD_WAIT_PREFIX, Status
from ..errors import NotReached, ParamsInvalid, StepChanged, ZheroError
from ..tasks.definition import TaskDefinition
from ..tasks.enqueue import Prepared, prepare, submit
from ..tasks.template import HubBase, JobTemplate
from ..views.outcomes import error_from_outcome
from .arguments import encode_plain
from .callees import StepFunction
from .child_links import child_of, outcome_of, unpack_outcome
from .kept_values import TRANSIENT_ERRORS, Kept, Role, ask_and_forget
from .plain_messages import CLOCK_SKEW_MS
from .replay import Request
from .run import Call, Run, run_for_wait
from .saved_errors import dump_error, load_error
from .sets import in_stable_order
from .state import RESUME_MS
from .waits import BranchWait

OUTCOME_TTL_MS = 7 * 24 * 3_600_000
"""The shortest `result_ttl` of a child. Its link normally copies the outcome at once, but needs a worker to be sure."""
LINK_DELAY_MS = 1_000
"""When a link first runs, if the parent does not wake it because it has died before the child was enqueued."""
_POLL_S = 0.01
"""The time between two lookups of a run for the outcomes of its children, while it cannot be suspended."""
_DIGEST_BYTES = _TOKEN_BYTES = 8
_PARENT_ID_LENGTH = 40


async def invoke(hub: HubBase, template: JobTemplate, params: Mapping[str, Any]) -> Any:
    """Implements `Task.invoke`. `hub` is the node of the current job."""
    definition = template.definition
    assert definition is not None
    run = run_for_wait(f"{template.task}.invoke")
    if (problem := _refusal(hub, template, definition)) is not None:
        raise ParamsInvalid(f"task {template.task} cannot be invoked {problem}")
    # The deadlines of the options may have passed since the first run, so only a new child checks them.
    prepared = prepare(None, template, [params])
    request = _request(run, definition, params, prepared)
    async with run.call(request) as call:
        if not call.saved or call.saved[-1].outcome is EntryOutcome.WAITING:
            await _Invocation(run, call, hub, prepared).finish()
    if (entry := call.saved[-1]).outcome is EntryOutcome.RAISED:
        raise load_error(template.task, entry.data)
    try:
        value, load = decode(entry.data), definition.result_loader()
        return in_stable_order(value if load is None else load(value), entry)
    except (ValueError, ZheroError) as error:
        problem = str(error)
    run.state.fail(StepChanged(f"the saved result of the child {template.task} does not fit its annotation: {problem}"))


def _refusal(hub: HubBase, template: JobTemplate, definition: TaskDefinition) -> str | None:
    """Return why a task cannot have a child job with these options, or None if it can."""
    spec, options = definition.options.spec, template.options
    if options.key is not None:
        return "with the option `id`, because zhero chooses the id of a child: remove it"
    if options.unique is not None or spec.unique is not None:
        return "with the option `unique`, because a child belongs to one parent: enqueue it in a step instead"
    if spec.scope == "all":
        return 'with scope="all": enqueue it in a step instead'
    if spec.is_periodic and not options.is_extra:
        return "without `options(extra=True)`, because it is periodic"
    if template.hub is not None and template.hub is not hub:
        return "through another node or client: remove `on`"
    return None


def _request(run: Run, definition: TaskDefinition, params: Mapping[str, Any], prepared: Prepared) -> Request:
    """Return the identity of a call. Like that of a step, it consists of the name and the arguments."""
    try:
        arguments = encode_plain(dict(sorted(params.items())), "params")
    except ParamsInvalid, RecursionError:
        arguments = prepared.params[0]
    digest = blake2b(arguments, digest_size=_DIGEST_BYTES).digest()
    names = [name + CHILD_SUFFIX for name in (definition.name, *definition.names)]
    with run.replay.lock:  # A deploy may have renamed the task.
        name = next((name for name in names if run.replay.unclaimed((CallKind.CHILD, name, digest))), names[0])
    return Request(CallKind.CHILD, name, digest, _function_named(name))


@functools.lru_cache(maxsize=1_000)
def _function_named(name: str) -> StepFunction:
    return StepFunction(name, invoke, is_named=True, has_key=True)


class _Invocation:
    """One call that has no saved outcome yet."""

    def __init__(self, run: Run, call: Call, hub: HubBase, prepared: Prepared) -> None:
        self._run, self._state, self._call = run, run.state, call
        self._hub, self._prepared = hub, prepared
        self._job = run.state.running.run
        self._looked_at_s = 0.0

    async def finish(self) -> None:
        """Enqueue the child unless an earlier run has done so, wait for its outcome, and save that."""
        run, call = self._run, self._call
        run.open_child_count += 1
        try:
            if is_new := not call.saved:
                await self._choose_id()
            link = self._link()
            # If the code cancels the call and goes on, no run will need the child.
            self._state.on_handled[call.id] = functools.partial(self._cancel, link)
            if not (has_enqueued := not call.saved[-1].data):
                await self._enqueue(link, is_new=is_new)
            await self._save_outcome(link, await self._await_outcome(link, may_have_ended=has_enqueued))
        finally:
            run.open_child_count -= 1

    async def _choose_id(self) -> None:
        prepared = self._prepared
        prepared.template.options.times_ms(self._state.channel.wall_ms())
        if (size := len(prepared.params[0])) > self._hub._payload_max_bytes:
            raise ParamsInvalid(
                f"task {prepared.template.task}: the arguments are {size} bytes when encoded, more than the "
                f"{self._hub._payload_max_bytes} allowed (max_payload): store large data elsewhere and pass its key"
            )
        await self._run.begin()
        parent = display_id(self._job.job, self._job.header.key)[:_PARENT_ID_LENGTH]
        child = child_key(parent, os.urandom(_TOKEN_BYTES))
        await self._save(self._call.entry(EntryOutcome.WAITING, child.encode()))

    async def _save(self, entry: RecordEntry) -> None:
        self._call.saved.append(entry)
        await self._state.save(entry)

    def _link(self) -> Kept:
        task = self._call.id.name.removesuffix(CHILD_SUFFIX)
        child = next(entry.data for entry in reversed(self._call.saved) if entry.data).decode()
        began_at = self._state.now_ms().to_bytes(8)
        return Kept(Role.LINK, self._job.job, task, child, self._run.open_child_count, sender=began_at)

    def _cancel(self, link: Kept) -> None:
        ask_and_forget(self._state.channel, CancelJob(child_of(link)))

    async def _enqueue(self, link: Kept, *, is_new: bool) -> None:
        """Store the link and the child. The cluster recognizes both if an earlier attempt has stored them."""
        channel, template = self._state.channel, self._prepared.template
        template = template._replace(task=link.name, options=template.options._replace(key=link.key))
        prepared = replace(self._prepared, template=template, min_result_ttl_ms=OUTCOME_TTL_MS)
        while True:
            try:
                with self._state.busy():
                    if is_new or await outcome_of(link).fetch(channel) is None:
                        await link.put(channel, self._job.header.queue, LINK_DELAY_MS)
                        self._state.require_open()
                        await submit(self._hub, prepared)
                        ask_and_forget(channel, WakeJob(link.job))
                    return await self._save(self._call.entry(EntryOutcome.WAITING))
            except TRANSIENT_ERRORS as error:
                text = f"waiting to enqueue {link.name} ({type(error).__name__})"
            except ZheroError as error:
                if self._state.is_open():  # Like the error of a step, it is saved only if the code goes on.
                    self._state.defer(self._call.entry(EntryOutcome.RAISED, dump_error(error)))
                raise
            await self._run.waits.wait(BranchWait(self._state.now_ms() + 2 * RESUME_MS, text, call=self._call.id))

    async def _await_outcome(self, link: Kept, *, may_have_ended: bool) -> Kept:
        # The record shows that the call waits, so an outcome that this run does not see wakes the job.
        outcome = None
        if may_have_ended:
            with self._state.busy():
                outcome = await self._look(link)

        async def has_ended() -> bool:
            nonlocal outcome
            # The executor sets the pace of a wait in memory.
            is_due = time.monotonic() >= self._looked_at_s + _POLL_S * self._run.open_child_count
            outcome = await self._look(link) if is_due or self._run.waits.memory.is_waiting else None
            return outcome is not None

        self._looked_at_s = time.monotonic()
        while outcome is None:
            wait = BranchWait(None, CHILD_WAIT_PREFIX + link.name, is_for_message=True, call=self._call.id)
            await self._run.waits.wait(wait, has_ended)
        return outcome

    async def _look(self, link: Kept) -> Kept | None:
        self._looked_at_s = time.monotonic()
        with suppress(NotReached):
            return await outcome_of(link).fetch(self._state.channel)
        return None

    async def _save_outcome(self, link: Kept, kept: Kept) -> None:
        # A timeout around the call can have expired while no node could run the job.
        if kept.stored_at_ms > (self._call.cancel_at_ms or math.inf) + CLOCK_SKEW_MS:
            await self._run.timeouts.enforce()
        outcome, now_ms = unpack_outcome(kept), self._state.now_ms()
        if outcome.status is Status.SUCCEEDED and outcome.failure is None:
            await self._save(self._call.entry(EntryOutcome.RETURNED, outcome.result, until_ms=now_ms))
        else:
            error = dump_error(error_from_outcome(outcome, link.key, link.name))
            await self._save(self._call.entry(EntryOutcome.RAISED, error, until_ms=now_ms))
        self._state.on_handled.pop(self._call.id, None)
        for finished in (link, kept):
            ask_and_forget(self._state.channel, CancelJob(finished.job))
