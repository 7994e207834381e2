"""Generated programs of steps, branches, loops, sleeps, messages and timeouts behave alike with and without restarts.

Each program runs three times: in one run that waits in memory, with a restart after every saved entry, and as a plain
calculation. Long programs also emit
output, take queued messages, invoke child jobs, start afresh, and are retried from a step.

Virtual times are distinct for each statement, so that a timeout never ties with the wait that it limits.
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
from zhero._api.steps.state import RunState
from zhero._runtime.executor import memory_waits
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

note = zhero.Message("note", str)
letters = zhero.Message("letter", int, queued=True)
HOUR = 3_600
LONG_KINDS = ["emit", "emitting step", "letter", "child", "failing child"] * 2


def generate(rng, depth, extra_kinds):
    """Return a list of statements. Waits last whole days, and timeouts end at an hour that depends on their depth."""

    def statement():
        kinds = ["step", "step", "equal", "method", "error", "sleep", "message", "silence", *extra_kinds]
        match kind := rng.choice(kinds + ["parallel", "parallel", "loop", "timeout", "timeout"] * depth):
            case "parallel":
                branches = [generate(rng, depth - 1, extra_kinds) for _ in range(2)]
                return kind, rng.choice(["gather", "asyncio", "anyio"]), branches
            case "loop":
                return kind, generate(rng, depth - 1, extra_kinds)
            case "timeout":
                seconds = rng.randint(0, 2) * DAY + (1, 5, 17)[depth - 1] * HOUR
                return (
                    kind,
                    rng.choice(["asyncio", "wait_for", "anyio"]),
                    seconds,
                    generate(rng, depth - 1, extra_kinds),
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
            case ("message", _):
                result = f"message {here}"
            case ("parallel", _, branches):
                ends = [calculate(item, f"{here}/{n}", now, deadline, effects) for n, item in enumerate(branches)]
                result, now = [item[0] for item in ends], max(item[1] for item in ends)
            case ("loop", body):
                result, now = calculate(body * 2, here, now, deadline, effects)
            case ("timeout", _, seconds, body):
                result, end = calculate(body, here, now, min(deadline, now + seconds), effects)
                result, now = (result, end) if end < now + seconds else ("expired", now + seconds)
            case ("letter", _):
                effects.append(result := "letter")
            case ("emit" | "emitting step", _):
                effects.append(result := f"output {here}")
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

        @zhero.step
        async def write(text):
            zhero.emit(text)
            effects.append(text)
            return text

        @zhero.task(name="child")
        async def child(text: str, fails: bool = False) -> str:
            return await act(text, fails)

        self.act, self.actor, self.write, self.child = act, Actor, write, child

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
            case ("message", _):
                return await note.receive(key=here)
            case ("silence", days):
                with contextlib.suppress(TimeoutError):
                    await note.receive(key="never", timeout=days * DAY)
            case ("emit", _):
                zhero.emit(f"output {here}")
                return await self.act(f"output {here}")
            case ("emitting step", _):
                return await self.write(f"output {here}")
            case ("letter", _):
                await self.act(f"letter {await letters.receive()}")
                return "letter"
            case ("child", _):
                return await self.child.invoke(here)
            case ("failing child", _):
                try:
                    await self.child.invoke(here, fails=True)
                except zhero.JobFailed as error:
                    return str(error).rpartition(" ")[2]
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


async def send_notes(job, program, path):
    """Send the plain message of each statement that receives one."""
    for index, statement in enumerate(program):
        here = f"{path}.{index}"
        match statement:
            case ("message", _):
                await note.send(job.id, f"message {here}", key=here)
            case ("parallel", _, branches):
                for number, branch in enumerate(branches):
                    await send_notes(job, branch, f"{here}/{number}")
            case ("loop", body):
                await send_notes(job, body * 2, here)
            case ("timeout", _, _, body):
                await send_notes(job, body, here)


async def run_as_job(program, days, *, restarts):
    """Return the result or the error of a program, its effects, and the number of its runs."""
    interpreter, runs = Interpreter(), itertools.count()

    async def job():
        next(runs)
        with contextlib.nullcontext() if restarts else interpreter:
            return await interpreter.run(program, "")

    async with TestNode([job_task(job)], replay=restarts) as node:
        handle = await node.enqueue("job", run_in=60)
        await send_notes(handle, program, "")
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


@pytest.mark.parametrize("seed", seeds_by_tier(range(150), slow=1))
async def test_restarts_change_neither_the_effects_nor_the_result(seed, monkeypatch):
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)
    rng, effects = random.Random(seed), []
    program = generate(rng, 2 + (seed >= 100), ["unstable"] * (seed % 4 == 3))
    expected, end = calculate(program, "", 0, math.inf, effects)

    assert await run_as_job(program, end / DAY, restarts=False) == (expected, Counter(effects), 1), program

    restart_after_every_save(monkeypatch)
    result, counts, _ = await run_as_job(program, end / DAY, restarts=True)
    if isinstance(result, zhero.JobFailed):
        assert ("unstable" in str(program), "StepChanged" in str(result)) == (True, True), (result, program)
        assert counts <= Counter(effects), program
    else:
        assert (result, counts) == (expected, Counter(effects)), program


def calculate_long(generations, redone_index):
    """Return the results, the effects, the last output and the duration of a program with several generations.

    The last generation fails once at its end, and is then retried from its statement with the given index.
    """
    results, by_statement, letter_numbers, now = [], [], itertools.count(), 0
    for number, program in enumerate(generations):
        by_statement.append([])
        for index, statement in enumerate(program):
            effects = [f"mark {number} {index}"]
            (result,), now = calculate([statement], f"{number}:{index}", now, math.inf, effects)
            by_statement[-1].append(
                [f"letter {next(letter_numbers)}" if item == "letter" else item for item in effects]
            )
            results.append(result)
    first_pass = [item for statements in by_statement for effects in statements for item in effects]
    redone = [item for effects in by_statement[-1][redone_index:] for item in effects]
    output = [item for effects in by_statement[-1] for item in effects if item.startswith("output")]
    return results, Counter(first_pass + redone), Counter(output), now


async def read_output(job):
    """Return what a reader that obeys `reset` has at the end of the stream."""
    values = []
    async for part in job.stream():
        values = [] if part.reset else [*values, part.value]
    return values


async def run_long_job(generations, redone_index, seconds, letter_count, *, restarts):
    """Return the result, the effects and the output of a program with several generations."""
    interpreter, failures = Interpreter(), [zhero.Discard("the last answer was bad")]

    @zhero.task(name="long", result_ttl="3650d")
    async def long(number: int = 0, results: list | None = None) -> list:
        results = [*(results or ())]
        with contextlib.nullcontext() if restarts else interpreter:
            for index, statement in enumerate(generations[number]):
                await interpreter.act(f"mark {number} {index}")
                results += await interpreter.run([statement], f"{number}:{index}")
        if number + 1 < len(generations):
            raise zhero.Continue(number=number + 1, results=results)
        if failures:
            raise failures.pop()
        return results

    async with TestNode([long, interpreter.child], replay=restarts) as node:
        job = await long.options(run_in=60).enqueue()
        for number, program in enumerate(generations):
            for index, statement in enumerate(program):
                await send_notes(job, [statement], f"{number}:{index}")
        for number in range(letter_count):
            await letters.send(job.id, number)
        await node.advance(seconds + HOUR, timeout=60)
        mark = repr(f"mark {len(generations) - 1} {redone_index}")
        (step,) = [step for step in (await job.view()).steps if step.value == mark]
        assert await node.retry(job.id, from_step=step.number)
        live_output = asyncio.ensure_future(read_output(job))
        await node.advance(seconds + HOUR, timeout=60)
        result, output = await job.result(timeout=10), await read_output(job)
        assert await asyncio.wait_for(live_output, 10) == output
    return result, Counter(interpreter.effects), Counter(output)


@pytest.mark.parametrize("seed", seeds_by_tier(range(100), slow=1))
async def test_restarts_change_nothing_in_a_long_program(seed, monkeypatch):
    monkeypatch.setattr(memory_waits, "LASTING_S", 0)
    rng = random.Random(seed)
    generations = [generate(rng, 2, LONG_KINDS) for _ in range(rng.randint(1, 3))]
    redone_index = rng.randrange(len(generations[-1]))
    *expected, seconds = calculate_long(generations, redone_index)
    letter_count = 2 + sum(effect.startswith("letter") for effect in expected[1])

    for restarts in (False, True):
        if restarts:
            restart_after_every_save(monkeypatch)
        actual = await run_long_job(generations, redone_index, seconds, letter_count, restarts=restarts)
        assert [*actual] == expected, (restarts, generations)
