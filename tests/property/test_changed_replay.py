"""A generated program changes between the runs of its job, and its code outside steps takes other paths.

No effect repeats, none is skipped, no result goes to another call, and the effects of two paths never mix. Otherwise
the job must have failed first, and a retry with the code that it has saved must finish it.
"""

import asyncio
import itertools
import random
from collections import Counter

import pytest

import zhero
from tests.property.test_replay import restart_after_every_save
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio

effects = []


@zhero.step
async def act(label):
    effects.append(label)
    return label


class Actor:
    def __init__(self, label):
        self.label = label

    @zhero.step
    async def act(self):
        effects.append(self.label)
        return self.label


@zhero.task
async def other(label: int) -> int:
    effects.append(label)
    return label


async def in_closure(label):
    @zhero.step
    async def act():
        effects.append(label)
        return label

    return await act()


async def enqueue(label):
    return await (await other.enqueue(label)).result()


async def sleep(label):
    await zhero.sleep(DAY)
    return label


CALLS = [act, act, lambda label: Actor(label).act(), in_closure, enqueue, other.invoke, sleep]


def generate(rng, labels, depth):
    """Return a list of statements. Each call has its own label, which is its effect and its result."""

    def statement():
        kind = rng.choice(["call"] * 3 + ["parallel", "if"] * bool(depth))
        if kind == "call":
            return kind, next(labels), rng.choice(CALLS)
        return kind, next(labels), [generate(rng, labels, depth - 1) for _ in range(2)]

    return [statement() for _ in range(rng.randint(1, 4 if depth == 2 else 2))]


def change(program, rng, labels, *, is_patched):
    """Return a program in which one statement is added, removed, replaced or moved."""
    index, changed = rng.randrange(len(program)), [*program]
    kind, label, parts = program[index]
    if kind != "call" and rng.random() < 0.6:
        changed[index] = kind, label, [change(parts[0], rng, labels, is_patched=is_patched), parts[1]]
        return changed
    old, new = program[index : index + rng.randint(0, 1)], generate(rng, labels, 0)[: rng.randint(0, 1)]
    if is_patched:
        changed[index : index + len(old)] = [("patch", next(labels), [new, old])]
    elif rng.random() < 0.25:
        rng.shuffle(changed)
    else:
        changed[index : index + len(old)] = new
    return changed


async def execute(program, decide, call):
    """Return the results of all calls. `decide` chooses the part of a condition."""
    results = []
    for kind, label, parts in program:
        if kind == "call":
            results.append(await call(parts, label))
        elif kind == "parallel":
            results += itertools.chain(*await asyncio.gather(*[execute(part, decide, call) for part in parts]))
        else:
            results += await execute(parts[decide(kind, label)], decide, call)
    return results


async def path_of(program, choices):
    """Return the labels of a program's calls, and those that have an effect."""
    with_effect = []

    async def note(function, label):
        with_effect.extend([label] * (function is not sleep))
        return label

    return await execute(program, lambda _, label: choices.get(label, 0), note), Counter(with_effect)


class Deployment:
    """The code of each run. From a certain run on, it has another program, or its conditions have other values."""

    def __init__(self, seed):
        rng, labels = random.Random(seed), itertools.count()
        self.kind = ("program", "path", "patch")[seed % 3]
        program = generate(rng, labels, 2)
        choices = {label: rng.randint(0, 1) for label in range(next(labels))}
        self.before = self.after = program, choices
        if self.kind == "path":
            self.after = program, {label: value ^ (rng.random() < 0.5) for label, value in choices.items()}
        else:
            self.after = change(program, rng, labels, is_patched=self.kind == "patch"), {**choices}
        self.changed_from, self.fixed = rng.randint(2, 5), None
        self.current = self.before

    async def job(self):
        def decide(kind, label):
            if kind == "patch":
                choices[label] = int(not zhero.patched(str(label)))
            return choices.get(label, 0)

        self.current = self.fixed or (self.before if zhero.current().attempt < self.changed_from else self.after)
        program, choices = self.current
        return await execute(program, decide, lambda function, label: function(label))


# Of the seeds in CI, the last five fail if a new call can run before a saved one.
@pytest.mark.parametrize("seed", variants(range(240), in_ci=[2, 5, 8, 25, 34, 78, 79, 99]))
async def test_job_has_the_effects_of_one_path_or_fails_first(seed, monkeypatch):
    restart_after_every_save(monkeypatch)
    effects.clear()
    code = Deployment(seed)
    async with TestNode([job_task(code.job), other]) as node:
        job = await node.enqueue("job")
        await node.advance(99 * DAY, timeout=60)
        (result,) = await asyncio.gather(job.result(timeout=10), return_exceptions=True)
        earlier_effects = (await path_of(*code.before))[1]
        if isinstance(result, zhero.JobFailed):
            assert (code.kind != "patch", "StepChanged" in str(result)) == (True, True), result
            assert Counter(effects) <= earlier_effects
            code.fixed = code.before
            assert await node.retry(job.id)
            await node.advance(99 * DAY, timeout=60)
            result = await job.result(timeout=10)
    labels, expected = await path_of(*code.current)
    assert result == labels
    # Code that makes no new call can end without reaching a saved one.
    assert Counter(effects) == expected or expected <= Counter(effects) <= earlier_effects
