"""Generated programs of steps, branches, loops, sleeps, messages and timeouts behave alike with and without restarts.

Each program runs three times: in one run that waits in memory, with a restart after every saved entry, and as a plain
calculation. Virtual times are distinct for each statement, so that a timeout never ties with the wait that it limits.
"""

import asyncio
import contextlib
import itertools
import math
import random
from collections import Counter

import anyio
import pytest

import zhero
from tests.support.seeds import seeds_by_tier
from tests.support.steps import DAY, job_task
from zhero.runtime.execution import memory_waits
from zhero.steps.state import RunState
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

note = zhero.Message("note", str)
HOUR = 3_600


def generate(rng, depth, is_unstable):
    """Return a list of statements. Waits last whole days, and timeouts end at an hour that depends on their depth."""

    def statement():
        kinds = ["step", "step", "equal", "method", "error", "sleep", "message", "silence", *["unstable"] * is_unstable]
        match kind := rng.choice(kinds + ["parallel", "parallel", "loop", "timeout", "timeout"] * depth):
            case "parallel":
                branches = [generate(rng, depth - 1, is_unstable) for _ in range(2)]
                return kind, rng.choice(["gather", "asyncio", "anyio"]), branches
            case "loop":
                return kind, generate(rng, depth - 1, is_unstable)
            case "timeout":
                seconds = rng.randint(0, 2) * DAY + (1, 5, 17)[depth - 1] * HOUR
                return (
                    kind,
                    rng.choice(["asyncio", "wait_for", "anyio"]),
                    seconds,
                    generate(rng, depth - 1, is_unstable),
                )
            case _:
                return kind, rng.randint(1, 2)

    return [statement() for _ in range(rng.randint(1, 3 if depth < 3 else 2))]


def calculate(program, path, now, deadline, effects):
    """Return the result and the end time of a program. Nothing happens after the deadline."""
    results = []
    for index, statement in enumerate(program):
        here = f"{path}.{index}"
        if now > deadline:
            break
        match statement:
            case ("sleep" | "silence", days):
                result, now = None, now + days * DAY
            case ("message", key):
                result = f"message {key}"
            case ("parallel", _, branches):
                ends = [calculate(item, f"{here}/{n}", now, deadline, effects) for n, item in enumerate(branches)]
                result, now = [item[0] for item in ends], max(item[1] for item in ends)
            case ("loop", body):
                result, now = calculate(body * 2, here, now, deadline, effects)
            case ("timeout", _, seconds, body):
                result, end = calculate(body, here, now, min(deadline, now + seconds), effects)
                result, now = (result, end) if end < now + seconds else ("expired", now + seconds)
            case (kind, _):
                effects.append(result := "equal" if kind == "equal" else here)
        results.append(result)
    return results, now


class Interpreter:
    """Runs a program as a job. It is also a context manager that zhero does not know, which prevents suspensions."""

    def __init__(self):
        self.effects = effects = []
        self.jitter = random.Random(0)

        @zhero.step
        async def act(text, fails=False, at=None):
            effects.append(text)
            if fails:
                raise ValueError(text)
            return text

        class Actor:
            def __init__(self, name):
                self.name = name

            @zhero.step
            async def act(self):
                effects.append(self.name)
                return self.name

        self.act, self.actor = act, Actor

    def __enter__(self): ...
    def __exit__(self, *error): ...

    async def run(self, program, path):
        return [await self.execute(statement, f"{path}.{index}") for index, statement in enumerate(program)]

    async def execute(self, statement, here):
        match statement:
            case ("step", _):
                return await self.act(here)
            case ("equal", _):
                return await self.act("equal")
            case ("unstable", _):
                return await self.act(here, at=zhero.current().attempt)
            case ("method", _):
                return await self.actor(here).act()
            case ("error", _):
                try:
                    await self.act(here, fails=True)
                except ValueError as error:
                    return str(error)
            case ("sleep", days):
                await zhero.sleep(days * DAY + self.jitter.uniform(0, 30) * (days - 1))
            case ("message", key):
                return await note.receive(key=key)
            case ("silence", days):
                with contextlib.suppress(TimeoutError):
                    await note.receive(key="never", timeout=days * DAY)
            case ("loop", body):
                return await self.run(body * 2, here)
            case ("parallel", way, branches):
                return await self.in_parallel(way, branches, here)
            case ("timeout", way, seconds, body):
                return await self.with_timeout(way, seconds, body, here)

    async def in_parallel(self, way, branches, here):
        async def branch(number):
            results[number] = await self.run(branches[number], f"{here}/{number}")

        results, numbers = [None] * len(branches), range(len(branches))
        if way == "gather":
            await asyncio.gather(*map(branch, numbers))
        elif way == "asyncio":
            async with asyncio.TaskGroup() as group:
                for number in numbers:
                    group.create_task(branch(number))
        else:
            async with anyio.create_task_group() as group:
                for number in numbers:
                    group.start_soon(branch, number)
        return results

    async def with_timeout(self, way, seconds, body, here):
        with contextlib.suppress(TimeoutError):
            if way == "wait_for":
                return await asyncio.wait_for(self.run(body, here), seconds)
            if way == "anyio":
                with anyio.fail_after(seconds):
                    return await self.run(body, here)
            async with asyncio.timeout(seconds):
                return await self.run(body, here)
        return "expired"


async def run_as_job(program, days, *, restarts):
    """Return the result or the error of a program, its effects, and the number of its runs."""
    interpreter, runs = Interpreter(), itertools.count()

    async def job():
        next(runs)
        with contextlib.nullcontext() if restarts else interpreter:
            return await interpreter.run(program, "")

    async with TestNode([job_task(job)], replay=restarts) as node:
        handle = await node.enqueue("job", run_in=60)
        for key in (1, 2):
            await note.send(handle.id, f"message {key}", key=key)
        assert await node.advance(days * DAY + HOUR, timeout=60), "the job has not finished in time"
        (result,) = await asyncio.gather(handle.result(timeout=10), return_exceptions=True)
    return result, Counter(interpreter.effects), next(runs)


def restart_after_every_save(monkeypatch):
    """Make the node seem to be stopping after each save, so that a job also restarts before and after its waits."""
    save = RunState.save

    async def save_and_yield(self, *entries):
        await save(self, *entries)
        self.running.must_yield = self.entry_count > first_counts.setdefault(self, self.entry_count - len(entries))

    first_counts = {}
    monkeypatch.setattr(RunState, "save", save_and_yield)


@pytest.mark.parametrize("seed", seeds_by_tier(range(150), slow=12))
async def test_restarts_change_neither_the_effects_nor_the_result(seed, monkeypatch):
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)
    rng, effects = random.Random(seed), []
    program = generate(rng, 2 + (seed >= 100), is_unstable=seed % 4 == 3)
    expected, end = calculate(program, "", 0, math.inf, effects)

    assert await run_as_job(program, end / DAY, restarts=False) == (expected, Counter(effects), 1), program

    restart_after_every_save(monkeypatch)
    result, counts, _ = await run_as_job(program, end / DAY, restarts=True)
    if isinstance(result, zhero.JobFailed):
        assert ("unstable" in str(program), "StepChanged" in str(result)) == (True, True), (result, program)
        assert counts <= Counter(effects), program
    else:
        assert (result, counts) == (expected, Counter(effects)), program
