"""The code of a simulated job that invokes a few children in parallel. It follows `zhero/_api/steps/children.py`."""

from random import Random

from zhero._model.codec.step_record import (
    CHILD_SUFFIX,
    CallId,
    CallKind,
    EntryOutcome,
    RecordEntry,
    failure_entry,
    read_failure,
)
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId, child_key, format_job_id, keyed_id
from zhero._model.schema.mail import Letter, LetterKind, address_of_child, link
from zhero._model.schema.requests import (
    Accepted,
    AwaitResult,
    ChildAction,
    Enqueue,
    JobResult,
    Refusal,
    Refused,
    SendMail,
    TendChildren,
)
from zhero._model.schema.values import LOST, Outcome

from .runs import MailRun

PARENT_TASK = "order"
_CHILD_TASKS = ("pack", "pack", "pack", "pack", "confirm")


async def invoke_children(run: MailRun) -> None:
    plan = Random(f"{run.run.job} {run.generation}")  # Every run of a generation makes the same calls.
    tasks = plan.choices(_CHILD_TASKS, k=plan.randint(1, 3))
    # A child can be a parent too.
    tasks += [PARENT_TASK] * (not run.run.header.key and plan.random() < 0.1)
    calls = [_Invocation(run, task, number) for number, task in enumerate(tasks, 1)]
    # A run that does not wait for all children leaves them to the cluster.
    left_count, patience_ms = plan.choice((0, 0, 0, 1)), plan.choice((0, 0, 0, 2_000))
    has_waited = all(call.is_started for call in calls)
    await run.fetch()
    for call in calls:
        await call.begin()
    while len(waiting := [call for call in calls if not call.is_over]) > left_count:
        if answered := [call for call in waiting if call.look()]:
            await answered[0].take_letter()
        elif has_waited and patience_ms:
            await waiting[0].give_up()
        else:
            await run.wait([address_of_child(call.child) for call in waiting], patience_ms)


class _Invocation:
    """One call of `invoke`."""

    def __init__(self, run: MailRun, task: str, number: int) -> None:
        self._run, self._task = run, task
        self._call = CallId(CallKind.CHILD, task + CHILD_SUFFIX, b"", b"", number)
        self._key = next((it.data for it in reversed(run.saved(self._call)) if it.data), b"").decode()
        # The ids of the failures that a retry has repaired, and the marks of the doubts that this run has settled.
        self._obsolete = {int.from_bytes(entry.letter) for entry in run.saved(self._call)}

    @property
    def child(self) -> JobId:
        return keyed_id(self._task, self._key)

    @property
    def is_started(self) -> bool:
        return any(not entry.data for entry in self._run.saved(self._call)[-1:])

    @property
    def is_over(self) -> bool:
        return any(entry.outcome is not EntryOutcome.WAITING for entry in self._run.saved(self._call))

    async def begin(self) -> None:
        """Enqueue the child, or run it again if its failure has failed the previous run."""
        if not self.is_started:
            return await self._start(is_new=not self._key)
        calls = [failure[0] if (failure := read_failure(it)) else it.call for it in self._run.entries]
        if self.is_over or calls.count(self._call) == len(self._run.saved(self._call)):
            return
        failures = self._outcomes()
        if any(letter.outcome and letter.outcome.is_success for letter in failures):
            return
        self._run.coverage["child retried by its parent"] += 1
        if await self._has_ended(ChildAction.RETRY) and self._outcomes() == failures:
            return await self._start(is_new=True)
        self._obsolete.update(letter.id for letter in failures)
        waiting = RecordEntry(self._call, EntryOutcome.WAITING)
        await self._run.save(waiting, *[waiting._replace(letter=letter.id.to_bytes(16)) for letter in failures])

    async def _start(self, *, is_new: bool) -> None:
        run, parent = self._run, self._run.run.job
        if is_new:
            self._key = child_key(format_job_id(parent), run.rng.randbytes(8))
            await run.save(RecordEntry(self._call, EntryOutcome.WAITING, data=self._key.encode()))
        if not self._outcomes():
            await run.require(SendMail(parent, [link(LetterKind.CHILD, self.child)]), Accepted)
            jobs = [(self.child, encode({"generation": run.generation}, "params"))]
            answer = await run.ask(Enqueue(self._task, jobs, keyed=True, key=self._key, parent=parent))
            if isinstance(answer, Refused) and answer.reason is Refusal.UNKNOWN_TASK:
                run.fail()
            if not isinstance(answer, Accepted):
                run.try_later()
        await run.save(RecordEntry(self._call, EntryOutcome.WAITING))

    def _outcomes(self) -> list[Letter]:
        letters = self._run.letters.values()
        return [it for it in letters if it.outcome and it.job == self.child and it.id not in self._obsolete]

    def look(self) -> Letter | None:
        """Return the child's outcome, or else a doubt that this run has not settled."""
        if outcomes := self._outcomes():
            return next((letter for letter in outcomes if letter.outcome and letter.outcome.is_success), outcomes[-1])
        doubt = self._run.letters.get(link(LetterKind.DOUBT, self.child).id)
        return None if doubt is None or doubt.mark in self._obsolete else doubt

    async def take_letter(self) -> None:
        """Save the child's outcome. An error is handled, or fails the run."""
        run, letter = self._run, self.look()
        assert letter is not None
        if (outcome := letter.outcome or await self._settle(letter)) is None:
            return
        if outcome.is_success or run.rng.random() < 0.3:
            run.coverage["outcome of a child saved"] += 1
            await run.save(RecordEntry(self._call, EntryOutcome.RETURNED))
        else:
            await run.save(failure_entry(self._call, ("JobFailed", ""), 0, 0))
            run.fail()

    async def give_up(self) -> None:
        """Cancel the call, as a timeout around it does."""
        await self._run.save(RecordEntry(self._call, EntryOutcome.CANCELLED))
        await self._run.ask(TendChildren(ChildAction.CANCEL, [(self.child, self._run.run.job)]))

    async def _settle(self, doubt: Letter) -> Outcome | None:
        """Return the outcome of a child that will send none, or None if the doubt was unfounded."""
        self._run.coverage["doubt about a child"] += 1
        self._obsolete.add(doubt.mark)
        if not await self._has_ended(ChildAction.FOLLOW) or self._outcomes():
            return None
        answer = await self._run.ask(AwaitResult(self.child, if_finished=True))
        if isinstance(answer, Refused):
            return LOST if answer.reason is Refusal.UNKNOWN_JOB else self._run.try_later()
        return answer.outcome if isinstance(answer, JobResult) else None

    async def _has_ended(self, action: ChildAction) -> bool:
        has_ended = bool(
            (await self._run.require(TendChildren(action, [(self.child, self._run.run.job)]), Accepted)).jobs
        )
        if has_ended:
            await self._run.fetch()
        return has_ended
