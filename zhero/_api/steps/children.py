"""`Task.invoke`: a call that runs a child job, and saves its outcome in the parent's record.

The call saves a random id for the child before it enqueues anything. Every later run therefore means the same child,
and a job that has lost the entry, by starting afresh or by a retry from a step, gets a new one.

The parent's mailbox gets a link to the child, and the child's mailbox one to the parent. The core does the rest: the
child's end delivers its outcome, and the parent's end cancels the child (`_core/dispatch/remains.py`).
"""

# pyright: reportPrivateUsage=false
# The members of `HubBase` are private only to keep them out of the public API of nodes and clients.

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import blake2b
from typing import Any

from zhero._model.codec.step_record import CHILD_SUFFIX, CallKind, EntryOutcome, RecordEntry
from zhero._model.codec.values import decode
from zhero._model.rules.child_outcomes import outcome_for_parent
from zhero._model.schema.ids import child_key, display_id, keyed_id
from zhero._model.schema.mail import Letter, LetterKind, address_of_child, link
from zhero._model.schema.requests import Accepted, AwaitResult, ChildAction, JobResult, Refused, TendChildren
from zhero._model.schema.values import CHILD_WAIT_PREFIX, Failure, Outcome, Status
from zhero._model.views.outcomes import error_from_outcome
from zhero._runtime.channel import error_for
from zhero._system.errors import JobNotFound, NotRunning, ParamsInvalid, StepChanged, ZheroError

from ..tasks.definition import TaskDefinition
from ..tasks.enqueue import Prepared, prepare, submit
from ..tasks.template import HubBase, JobTemplate
from .arguments import encode_plain
from .mail import is_after
from .replay import Request
from .run import Call, Run, run_for_wait
from .saved_errors import dump_error, load_error
from .sets import in_stable_order
from .waits import BranchWait

_DIGEST_BYTES = _TOKEN_BYTES = 8
_PARENT_ID_LENGTH = 40
_LOST = Outcome(Status.LOST, failure=Failure("JobLost", "the cluster has neither the job nor its outcome"))
_RETRIED = (Status.FAILED, Status.TIMED_OUT, Status.CRASHED)


async def invoke(hub: HubBase, template: JobTemplate, params: Mapping[str, Any]) -> Any:
    """Implements `Task.invoke`. `hub` is the node of the current job."""
    definition = template.definition
    assert definition is not None
    run = run_for_wait(f"{template.task}.invoke")
    if (problem := _refusal(hub, template, definition)) is not None:
        raise ParamsInvalid(f"task {template.task} cannot be invoked {problem}")
    # The deadlines of the options may have passed since the first run, so only a new child checks them.
    prepared = prepare(None, template, [params])
    request = _request(definition, params, prepared)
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


def _request(definition: TaskDefinition, params: Mapping[str, Any], prepared: Prepared) -> Request:
    """Return the identity of a call. Like that of a step, it consists of the name and the arguments."""
    try:
        arguments = encode_plain(dict(sorted(params.items())), "params")
    except ParamsInvalid, RecursionError:
        arguments = prepared.params[0]
    digest = blake2b(arguments, digest_size=_DIGEST_BYTES).digest()
    name, *earlier_names = [name + CHILD_SUFFIX for name in definition.names]
    return Request(CallKind.CHILD, name, digest, earlier_names=(*earlier_names,))


class _Invocation:
    """One call that has no saved outcome yet."""

    def __init__(self, run: Run, call: Call, hub: HubBase, prepared: Prepared) -> None:
        self._run, self._state, self._mail, self._call = run, run.state, run.mail, call
        self._hub, self._prepared = hub, prepared
        self._job, self._task = run.state.running.run, call.id.name.removesuffix(CHILD_SUFFIX)
        self._wait = BranchWait(None, CHILD_WAIT_PREFIX + self._task, is_for_message=True, call=call.id)
        keys = [entry.data for entry in call.saved if entry.data and entry.outcome is EntryOutcome.WAITING]
        self._key = keys[-1].decode() if keys else ""
        self._child = keyed_id(self._task, self._key)
        # The marks of the doubts that this run has settled, and the ids of the failures that a retry has repaired.
        self._obsolete = {int.from_bytes(entry.letter) for entry in call.saved}

    async def finish(self) -> None:
        """Enqueue the child unless an earlier run has done so, wait for its outcome, and save that."""
        call = self._call
        # If the code cancels the call and goes on, no run will need the child.
        self._state.on_handled[call.id] = self._cancel
        if not call.saved or call.saved[-1].data:
            await self._start(is_new=not call.saved)
        elif call.id in self._mail.repairable:
            await self._repair()
        while (outcome := await self._next_outcome(self._wait)) is None:
            pass
        now_ms = self._state.now_ms()
        if outcome.is_success:
            await self._save(call.entry(EntryOutcome.RETURNED, outcome.result, until_ms=now_ms))
        else:  # Like the error of a step, it is saved only if the code goes on.
            error = dump_error(error_from_outcome(outcome, self._key, self._task))
            call.saved.append(call.entry(EntryOutcome.RAISED, error, until_ms=now_ms))
            self._state.defer(call.saved[-1])
        self._state.on_handled.pop(call.id, None)

    async def _save(self, *entries: RecordEntry) -> None:
        self._call.saved.extend(entries)
        await self._state.save(*entries)

    def _cancel(self) -> None:
        with suppress(NotRunning):  # If the call fails, the end of the parent cancels the child.
            self._state.channel.ask_soon(TendChildren(ChildAction.CANCEL, [(self._child, self._job.job)]))

    # --- enqueueing ---------------------------------------------------------------------------------------------------

    async def _start(self, *, is_new: bool) -> None:
        """Store the link and the child. The cluster recognizes both if an earlier attempt has stored them."""
        if is_new:
            await self._choose_id()
        else:
            await self._mail.fetch_all(self._wait)
        try:
            if not self._outcomes():
                wait = BranchWait(None, f"waiting to enqueue {self._task}", call=self._call.id)
                await self._mail.persist(wait, self._enqueue)
        except ZheroError as error:
            if self._state.is_open():  # Like the error of a step, it is saved only if the code goes on.
                self._state.defer(self._call.entry(EntryOutcome.RAISED, dump_error(error)))
            raise
        await self._save(self._call.entry(EntryOutcome.WAITING))

    async def _choose_id(self) -> None:
        prepared = self._prepared
        prepared.template.options.times_ms(self._state.channel.wall_ms())
        if (size := len(prepared.params[0])) > self._hub._payload_max_bytes:
            raise ParamsInvalid(
                f"task {prepared.template.task}: the arguments are {size} bytes when encoded, more than the "
                f"{self._hub._payload_max_bytes} allowed (max_payload): store large data elsewhere and pass its key"
            )
        await self._run.begin(only_saves=True)
        parent = display_id(self._job.job, self._job.header.key)[:_PARENT_ID_LENGTH]
        self._key = child_key(parent, os.urandom(_TOKEN_BYTES))
        self._child = keyed_id(self._task, self._key)
        await self._save(self._call.entry(EntryOutcome.WAITING, self._key.encode()))

    async def _enqueue(self) -> None:
        await self._mail.add(link(LetterKind.CHILD, self._child))
        self._state.require_open()
        template = self._prepared.template
        template = template._replace(task=self._task, options=template.options._replace(key=self._key))
        await submit(self._hub, replace(self._prepared, template=template, parent=self._job.job))

    # --- the outcome --------------------------------------------------------------------------------------------------

    def _outcomes(self) -> list[Letter]:
        """Return the letters with the child's outcomes that count, oldest first."""
        with self._mail.lock:
            letters = self._mail.letters[address_of_child(self._child)].values()
            return [it for it in letters if it.outcome and it.job == self._child and it.id not in self._obsolete]

    def _look(self) -> Letter | None:
        if outcomes := self._outcomes():  # A child that was retried has several.
            return next((letter for letter in outcomes if letter.outcome and letter.outcome.is_success), outcomes[-1])
        doubt = self._mail.letters[address_of_child(self._child)].get(link(LetterKind.DOUBT, self._child).id)
        return None if doubt is None or doubt.mark in self._obsolete else doubt

    async def _next_outcome(self, wait: BranchWait) -> Outcome | None:
        """Return the child's outcome, or None if `wait` has ended or a doubt was unfounded."""
        await self._mail.fetch_all(self._wait)
        if (letter := await self._mail.find(address_of_child(self._child), self._look, wait)) is None:
            return None
        if is_after(
            letter, self._call.cancel_at_ms
        ):  # A timeout around the call has expired while the job did not run.
            await self._run.timeouts.enforce()
        if letter.outcome is not None:
            return letter.outcome
        self._obsolete.add(letter.mark)
        if await self._has_ended(ChildAction.FOLLOW) and not self._outcomes():
            return await self._mail.persist(self._wait, self._stored_outcome)
        return None

    async def _has_ended(self, action: ChildAction) -> bool:
        """Return whether no further outcome of the child is to come. In that case, the run has all earlier ones."""
        call = TendChildren(action, [(self._child, self._job.job)])
        if not (await self._mail.persist(self._wait, lambda: self._state.channel.request(call, Accepted))).jobs:
            return False
        await self._mail.fetch_all(self._wait, is_fresh=True)
        return True

    async def _stored_outcome(self) -> Outcome | None:
        answer = await self._state.channel.ask(AwaitResult(self._child, if_finished=True))
        if isinstance(answer, Refused) and not isinstance(error := error_for(answer), JobNotFound):
            raise error
        if isinstance(answer, JobResult):
            return outcome_for_parent(answer.outcome)
        return _LOST if isinstance(answer, Refused) else None

    async def _repair(self) -> None:
        """Run the child again if it has failed, because the error of some child has failed the previous run."""
        await self._mail.fetch_all(self._wait)
        with self._mail.lock:
            letter, failures = self._look(), self._outcomes()
        outcome = (
            None if letter is None else letter.outcome or await self._next_outcome(self._wait._replace(until_ms=0))
        )
        # A person can repeat any child. The parent's own retries repeat only what the child's own would.
        is_manual, definition = self._job.tries <= 1, self._prepared.template.definition
        may_repeat = outcome is not None and outcome.status in _RETRIED and not (definition and definition.spec.once)
        waiting = self._call.entry(EntryOutcome.WAITING)
        if outcome is None:
            await self._save(waiting)
        elif not outcome.is_success and (is_manual or may_repeat):
            await self._run.begin()
            if not await self._has_ended(ChildAction.RETRY) or self._outcomes() != failures:
                self._obsolete.update(letter.id for letter in failures)
                await self._save(*[waiting._replace(letter=it.id.to_bytes(16)) for it in failures] or [waiting])
                return
            if is_manual:
                await self._start(is_new=True)
        if letter is not None:
            self._obsolete.discard(letter.mark)
