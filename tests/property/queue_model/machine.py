"""A state machine that makes the same calls on the reference model and on a node, and compares the two."""

from __future__ import annotations

import asyncio
import itertools
import os
import tempfile
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import zhero
from zhero._api.tasks.template import definition_of
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId, format_job_id
from zhero._model.schema.requests import Enqueue
from zhero._runtime.storage.inbox import relay
from zhero._runtime.storage.inbox.files import Inbox

from .application import (
    HANDLER,
    START_MS,
    TIMEOUT_S,
    USER,
    Run,
    SteppedNode,
    build_handler,
    build_task,
    until_stable,
)
from .reference import LIVE, Definition, Flow, Job, Limit, Override, Queue, pool_of

STEP_MS = 10
"""The time between two calls. No other duration is a multiple of it, so no call coincides with a due time."""
DRAIN_CALLS_PER_JOB = 6
"""A job has up to three runs, and waits for a rate limit or a delay before each."""
MEMORY_DIR = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
ERRORS = {"cancelled": zhero.JobCancelled, "expired": zhero.JobExpired}

InboxCall = tuple[str, int, int, int]
"""The task, the key, the delay, and the option `expires` or 0."""


def pick(items: list[Any], position: int) -> Any:
    return items[position % len(items)]


async def raises(kind: type[Exception], call: Coroutine[Any, Any, Any]) -> bool:
    try:
        await call
    except kind:
        return True
    return False


class QueueMachine:
    """Each rule makes one call. Then `STEP_MS` passes, and the node is compared with the model."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.node: SteppedNode | None = None
        self.folder: tempfile.TemporaryDirectory[str] | None = None
        self.runs: list[Run] = []
        self.started: list[tuple[str, int]] = []  # the job id and attempt of each start that was not checked yet
        self.timed_out: list[tuple[str, int]] = []
        self.run_of: dict[Job, Run] = {}
        self.handled: list[tuple[str, str]] = []
        self.handler = build_handler(self.handled)
        self.history: list[str] = []
        self.has_extra = {"a": False, "b": False}
        self.numbers = itertools.count(1)

    def begin(
        self, tasks: dict[str, Definition], workers: int, max_running: int = 0, has_journal=False, has_queues=False
    ):
        self.model, self.max_running = Queue(tasks, workers, has_queues), max_running
        self.folder = tempfile.TemporaryDirectory(dir=MEMORY_DIR) if has_journal else None
        self.tasks = {name: self.build(name) for name in tasks}
        self.call(self.open_node())

    def end(self) -> None:
        self.loop.run_until_complete(self.check_results())
        self.drain()
        self.loop.run_until_complete(self.check_results())

    def close(self) -> None:
        if self.node is not None:
            self.loop.run_until_complete(self.close_node())
        self.loop.close()
        if self.folder is not None:
            self.folder.cleanup()

    def drain(self) -> None:
        """Lift the pauses and let every run return, after which no job may remain."""
        model = self.model
        for pause in list(model.pauses):
            self.pause_or_resume(*pause)
        for _ in range(DRAIN_CALLS_PER_JOB * len(model.jobs)):
            if running := model.in_state("running"):
                self.call(self.finish_run(running[0], "return"), compares_lists=False)
            elif model.in_state(*LIVE):
                self.call(self.pass_time(1100), compares_lists=False)
        model.check_accounted_for()
        self.loop.run_until_complete(self.compare_jobs())

    # --- rules --------------------------------------------------------------------------------------------------------

    def allows(self, rule: str) -> bool:
        """Return whether a rule can be called in the current state."""
        model = self.model
        match rule:
            case "enqueue_flow":
                return len(model.flows) < 2
            case "finish" | "finish_several":
                return bool(model.in_state("running"))
            case "cancel":
                return bool(self.cancellable())
            case "retry":
                return bool(self.dead_letters())
            case "lift_limit_pauses":
                return bool(model.limit_pauses and not model.pauses)
            case "override":
                return bool(self.overridable())
            case "redefine":
                return bool(self.idle_tasks())
            case "restart" | "enqueue_while_stopped":
                return self.folder is not None and all(map(self.can_stop, model.in_state("running")))
        return True

    def enqueue(
        self,
        task: str,
        key: int,
        text: str,
        delay_ms=0,
        priority: int | None = None,
        is_soon=False,
        queue: str | None = None,
    ) -> None:
        self.call(
            self.enqueue_job(Job(task, key, text, chosen_priority=priority, chosen_queue=queue), delay_ms, is_soon)
        )

    def enqueue_several(self, jobs: list[tuple[str, int]]) -> None:
        for number, (task, key) in enumerate(jobs, 1):
            job = Job(task, key, f"text {next(self.numbers)}")
            self.call(self.enqueue_job(job, 0, is_soon=False), compares_lists=number == len(jobs))

    def enqueue_flow(self, steps: list[str], key: int, run_on: str) -> None:
        first, second, last = (Job(task, key, f"step {next(self.numbers)}") for task in steps)
        self.call(self.enqueue_steps(Flow([first, second], last if run_on else None, run_on)))

    def finish(self, position: int, how: str) -> None:
        self.call(self.finish_run(pick(self.model.in_state("running"), position), how))

    def finish_several(self, position: int, hows: list[str]) -> None:
        for how in hows:
            if self.model.in_state("running"):
                self.finish(position, how)

    def advance(self, ms: int) -> None:
        self.call(self.pass_time(ms))

    def cancel(self, position: int, which_id: int = 0) -> None:
        self.call(self.cancel_job(pick(self.cancellable(), position), which_id))

    def retry(self, position: int, which_id: int = 0) -> None:
        self.call(self.retry_job(pick(self.dead_letters(), position), which_id))

    def pause_or_resume(self, task: str, key: int | None) -> None:
        self.call(self.toggle_pause(task, key))

    def override(self, position: int, key: int, override: Override | None) -> None:
        """Set an override of a limit, or reset it with None. `key` applies to a per-key limit, and 0 means all keys."""
        task, limit = pick(self.overridable(), position)
        if override is not None:
            interval_ms = override.interval_ms if limit.per == "cluster" else 0
            running = 1 if limit.in_order or not (override.running or interval_ms) else override.running
            override = Override(running, interval_ms, override.for_ms)
        self.call(self.set_override(task, limit.scope, key if limit.scope == "key" else 0, override))

    def overridable(self) -> list[tuple[str, Limit]]:
        """Return the limits of the tasks. An idle task can also get one, which a running job would not count for."""
        found: list[tuple[str, Limit]] = []
        for task, definition in self.model.tasks.items():
            limits = {limit.scope: limit for limit in definition.limits if limit.scope != "cluster"}
            if task in self.idle_tasks() or pool_of("task", task, 0) in self.model.overrides:
                limits.setdefault("task", Limit("task"))
            found += [(task, limit) for limit in limits.values()]
        return found

    def lift_limit_pauses(self, task: str) -> None:
        self.call(self.resume_limits(task))

    def redefine(self, position: int, definition: Definition | None) -> None:
        """Deploy new options for a task or, without `definition`, only a new parameter."""
        task = pick(self.idle_tasks(), position)
        self.deploy(task, definition or self.model.tasks[task], adds_parameter=definition is None)

    def deploy(self, task: str, definition: Definition, adds_parameter: bool = False) -> None:
        self.has_extra[task] |= adds_parameter
        # These two options are not taken from the current definition, and a thread cannot become a coroutine.
        old = self.model.tasks[task]
        retries = 0 if old.at_most_once else definition.retries
        self.model.deploy(task, replace(definition, at_most_once=old.at_most_once, retries=retries))
        self.tasks[task] = self.build(task)
        self.call(self.set_tasks())

    def restart(self) -> None:
        self.call(self.restart_node())

    def enqueue_while_stopped(self, calls: list[InboxCall], stopped_ms: int = 0) -> None:
        self.call(self.restart_node(calls, stopped_ms))

    def can_stop(self, job: Job) -> bool:
        task = self.model.tasks[job.task]
        return job.state != "running" or not (task.in_thread or task.times_out)

    def cancellable(self) -> list[Job | Flow]:
        model = self.model
        jobs = [job for job in model.in_state(*LIVE) if self.can_stop(job) or model.tasks[job.task].in_thread]
        flows = [flow for flow in model.flows if any(step.state in LIVE for step in flow.chain)]
        return [job for job in jobs if not job.flow] + [flow for flow in flows if all(map(self.can_stop, flow.chain))]

    def dead_letters(self) -> list[Job]:
        # The manual leaves open whether a failed job from before its task became unique is found as a duplicate.
        jobs = [job for job in self.model.in_state("dead") if job.is_coordinated or not self.has_successor(job)]
        return [job for job in jobs if job.flow is None]

    def has_successor(self, job: Job) -> bool:
        return job.successor is not None or bool(self.model.duplicates(job, *LIVE))

    def idle_tasks(self) -> list[str]:
        """Return the tasks without a running job. A running job keeps its old code, and may hold no permit."""
        return [task for task in self.tasks if all(job.task != task for job in self.model.in_state("running"))]

    # --- calls --------------------------------------------------------------------------------------------------------

    def call(self, call: Coroutine[Any, Any, None], *, compares_lists: bool = True) -> None:
        async def call_and_check() -> None:
            async with asyncio.timeout(2 * TIMEOUT_S):
                await call
                await self.pass_time(STEP_MS - self.node.now % STEP_MS)
                self.model.check_idle()
                await self.compare_handlers()
                if compares_lists:
                    await self.compare_jobs()

        try:
            self.loop.run_until_complete(call_and_check())
        except AssertionError as error:
            error.add_note(f"at {self.model.now} ms, after these starts: {', '.join(self.history)}")
            raise

    def build(self, task: str) -> zhero.Task:
        return build_task(task, self.model.tasks[task], self.runs, self.handler, has_extra=self.has_extra[task])

    def all_tasks(self) -> list[zhero.Task]:
        return [*self.tasks.values(), self.handler]

    async def open_node(self) -> None:
        journal = None if self.folder is None else Path(self.folder.name)
        model = self.model
        self.node = SteppedNode(self.all_tasks(), model.workers, self.max_running, journal, model.now, model.has_queues)
        await self.node.__aenter__()

    async def close_node(self) -> None:
        closing = asyncio.ensure_future(self.node.aclose(drain_timeout=0))
        await asyncio.sleep(0)  # From now on, the node starts no jobs.

        def is_closed() -> bool:
            for run in self.runs:
                if not run.ending.done() and (run.definition.in_thread or run.definition.times_out):
                    run.ending.set_result("bug")
            return closing.done()

        await until_stable(is_closed, "the node stops")
        await closing

    async def restart_node(self, calls: Sequence[InboxCall] = (), stopped_ms: int = 0) -> None:
        await self.close_node()
        model = self.model
        model.restart()
        called_at_ns = (START_MS + model.now) * 1_000_000
        model.advance_to(model.now + stopped_ms, is_stopped=True)
        for index, call in enumerate(calls):
            self.write_to_inbox(call, called_at_ns + index, stopped_ms)
        model.advance_to(model.now)
        now_ns = (START_MS + model.now) * 1_000_000 + len(calls)
        with patch.object(relay, "time", SimpleNamespace(time_ns=lambda: now_ns)):
            await self.open_node()

    def write_to_inbox(self, inbox_call: InboxCall, called_at_ns: int, waited_ms: int) -> None:
        task, key, delay_ms, expires_ms = inbox_call
        number = next(self.numbers)
        job, job_id = Job(task, key, f"text {number}", f"user {number}"), JobId(1 << 64 | number)
        jobs = [(job_id, encode({"key": key, "text": job.text}, "params"))]
        code = definition_of(self.tasks[task]).code
        call = Enqueue(task, jobs, delay_ms=delay_ms, carried=((USER.name, job.user),), expires_ms=expires_ms)
        Inbox(Path(self.folder.name)).write(replace(call, function=code.function, definition=code.text), called_at_ns)
        job.expires_ms = expires_ms
        expected = self.model.enqueue(job, delay_ms, waited_ms)
        job.is_coordinated = True
        if expected is job:
            job.ids.insert(0, format_job_id(job_id))
        elif self.model.tasks[task].unique.then != "raise" and len(self.model.duplicates(job, *LIVE)) < 2:
            expected.ids.append(format_job_id(job_id))

    async def set_tasks(self) -> None:
        self.node.set_tasks(self.all_tasks())

    async def enqueue_job(self, job: Job, delay_ms: int, is_soon: bool) -> None:
        job.user = f"user {next(self.numbers)}"
        USER.set(job.user)
        task = self.tasks[job.task].on(self.node).options(run_in=delay_ms / 1000, priority=job.chosen_priority)
        task = task if job.chosen_queue is None else task.options(queue=job.chosen_queue)
        rule = self.model.tasks[job.task].unique
        expected = self.model.enqueue(job, delay_ms)
        # After a retry or a deploy, a key can have several unfinished jobs. The manual leaves open which is returned.
        kept = self.model.duplicates(job, *LIVE) if expected is not job and rule.then == "keep" else []
        is_soon &= len(kept) < 2
        if expected is not job and rule.then == "raise":
            assert await raises(zhero.AlreadyQueued, task.enqueue(job.key, job.text)), (
                f"a duplicate was accepted: {job}"
            )
        elif is_soon:
            expected.ids.append(task.enqueue_soon(job.key, job.text).id)
            await self.node.status()  # Calls are handled in order.
        else:
            handle = await task.enqueue(job.key, job.text)
            assert handle.existed == (expected is not job), f"wrong decision about a duplicate: {job}"
            ids = [other.ids[0] for other in (expected, *kept)] if handle.existed else [handle.id]
            assert handle.id in ids, f"not a duplicate of {expected}"
            expected.ids += [] if handle.existed else [handle.id]
        if expected is job:
            job.ids.insert(0, job.ids.pop())  # A job's own id comes before the ids of the jobs that it supersedes.

    async def enqueue_steps(self, flow: Flow) -> None:
        real, previous = zhero.Flow("flow"), None
        for step in flow.chain:
            previous = real.add(self.tasks[step.task], step.key, step.text, previous=previous)
        if flow.cleanup is not None:
            real.add(self.tasks[flow.cleanup.task], flow.cleanup.key, flow.cleanup.text, run_on=flow.run_on)
        self.model.enqueue_flow(flow)
        flow.id = (await real.on(self.node).enqueue()).id

    async def finish_run(self, job: Job, how: str) -> None:
        run = self.run_of.pop(job, None)
        assert run is not None, f"the jobs differ: the node has already finished {job}"
        self.model.finish(job, how)
        run.ending.set_result(how)
        ended = []

        def has_ended() -> bool:
            ended.extend(event for event in self.take_events() if event.id == run.context.job_id)
            return bool(ended)

        await until_stable(has_ended, f"the run of {job} ends")

    async def cancel_job(self, target: Job | Flow, which_id: int) -> None:
        if isinstance(target, Flow):
            self.model.cancel_flow(target)
            assert await self.node.cancel(target.id)
        else:
            job_id = pick(target.ids, which_id)
            assert await self.node.cancel(job_id) == self.model.cancel(target), f"cannot cancel {target}"

    async def retry_job(self, job: Job, which_id: int) -> None:
        assert await self.node.retry(pick(job.ids, which_id)) == self.model.retry(job), f"wrong answer to retry: {job}"

    async def toggle_pause(self, task: str, key: int | None) -> None:
        where = None if key is None else {"key": key}
        if (task, key) in self.model.pauses:
            self.model.resume(task, key)
            assert await self.node.resume(task, where)
        else:
            self.model.pauses.append((task, key))
            await self.node.pause(task, where)

    async def set_override(self, task: str, scope: str, key: int, override: Override | None) -> None:
        name = {"key": f"{task}(key)", "task": f"{task}()", "shared": "shared"}[scope]
        target, keys = pool_of(scope, task, key), {"key": key} if key else {}
        if override is None:
            assert await self.node.reset_limit(name, **keys) == (target in self.model.overrides), (
                "wrong answer to reset"
            )
        else:
            rate = f"{1000 // override.interval_ms}/s" if override.interval_ms else None
            until = timedelta(milliseconds=override.for_ms) or None
            await self.node.set_limit(name, running=override.running or None, rate=rate, until=until, **keys)
        self.model.set_override(target, override)

    async def resume_limits(self, task: str) -> None:
        assert await self.node.resume(task) == self.model.lift_limit_pauses(task), "wrong answer to resume"

    # --- observing ----------------------------------------------------------------------------------------------------

    def take_events(self) -> list[zhero.JobEvent]:
        """Note the jobs that have started, and return the other new events about jobs."""
        events = [event for event in self.node.recorded.take() if isinstance(event, zhero.JobEvent)]
        events = [event for event in events if event.name != HANDLER]
        self.started += [(event.id, event.attempt) for event in events if event.kind == "started"]
        self.timed_out += [(event.id, event.attempt) for event in events if event.kind == "timed_out"]
        return [event for event in events if event.kind != "started"]

    async def pass_time(self, ms: int) -> None:
        end = self.node.now + ms
        await self.check_starts()
        while self.node.now < end:
            self.node.step(end)
            self.model.advance_to(self.node.now)
            await self.check_starts()

    async def check_starts(self) -> None:
        """Wait until the node is idle, and apply the runs that have started to the model."""
        await until_stable(self.is_idle, "the node becomes idle")
        started, self.started = self.started, []
        starts: list[tuple[Job, Run | None, int]] = []
        for job_id, attempt in started:
            run = self.find_run(job_id, attempt)
            text = None if run is None else run.arguments[1]
            jobs = [job for job in self.model.jobs if job_id in job.ids[:1] or (job.flow and job.text == text)]
            assert jobs, f"a job ran that has been replaced or was never enqueued: {run}"
            (job,) = jobs
            starts.append((job, run, attempt))
        # These runs begin once their assignment is journaled, so a job that gets the next slot can begin before them.
        journaled = [
            job
            for job, _, attempt in starts
            if self.folder and (attempt > 1 or self.model.tasks[job.task].at_most_once)
        ]
        for job, run, attempt in starts:
            if run is not None:
                assert run.arguments == (job.key, job.text, job.previous, job.user), f"wrong arguments for {job}"
                assert (attempt, run.context.tries) == (job.attempt + 1, job.tries + 1), f"wrong tries for {job}"
                self.run_of[job] = run
            self.history.append(f"{job.task}({job.key}, {job.text!r}) at {self.model.now}")
            self.model.start(job, assigned=() if job in journaled else journaled)

    def find_run(self, job_id: str, attempt: int) -> Run | None:
        return next((run for run in self.runs if (run.context.job_id, run.context.attempt) == (job_id, attempt)), None)

    def is_idle(self) -> bool:
        self.take_events()
        # On a busy machine, a job can time out before its thread has called the function.
        runs = [self.find_run(*start) for start in self.started if start not in self.timed_out]
        has_begun = all(run is not None and (run.context.cancelled or not run.definition.times_out) for run in runs)
        return has_begun and not self.node.is_working()

    async def compare_handlers(self) -> None:
        while self.model.has_queues and await self.node.all_jobs(HANDLER):
            await asyncio.sleep(0)
        assert sorted(self.handled) == sorted(self.model.handled), "the calls of the failure handler differ"

    async def compare_jobs(self) -> None:
        model = self.model
        views = {**await self.node.all_jobs(), **await self.node.failed_jobs()}
        actual = {
            job_id: (view.name, view.state, view.params["text"], view.priority, view.tries, view.queue_name)
            for job_id, view in views.items()
            if view.name in self.tasks and view.parent is None
        }
        expected = {
            job.ids[0]: (
                *(job.task, job.state, "(hidden)" if model.is_sensitive(job) else job.text),
                *(model.priority(job), job.tries, model.queue(job)),
            )
            for job in model.in_state(*LIVE, "dead")
            if job.flow is None
        }
        differences = {job: (actual.get(job), expected.get(job)) for job in {*actual, *expected}}
        assert actual == expected, f"the jobs differ: {[pair for pair in differences.values() if pair[0] != pair[1]]}"

    async def check_results(self) -> None:
        """Look up every id that an enqueue call has returned."""
        for job in self.model.jobs:
            for job_id in job.ids:
                if job.state in (*LIVE, "dead"):
                    assert (await self.node.job(job_id)).id == job.ids[0]
                else:
                    await self.check_result(job_id, job.result, ERRORS.get(job.state, zhero.JobFailed))
        for flow in self.model.flows:
            steps = [*flow.chain, *filter(None, [flow.cleanup])]
            if not any(step.state in (*LIVE, "blocked") for step in steps):
                has_succeeded = all(step.state in ("succeeded", "skipped") for step in steps)
                await self.check_result(flow.id, flow.chain[-1].result if has_succeeded else None)

    async def check_result(self, job_id: str, expected: str | None, error=zhero.JobFailed) -> None:
        if expected is None:
            assert await raises(error, self.node.result(job_id, TIMEOUT_S)), f"job {job_id} should fail"
        else:
            assert await self.node.result(job_id, TIMEOUT_S) == expected
