"""Tests of `zhero.patched`."""

import asyncio

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.steps import DAY, job_task, recording_step, run_across_deploy, run_job
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


def version(calls, stage, *, is_parallel=False):
    """Return a task before a change, with the patch, or after the old path has been removed."""

    def is_new():
        return stage == "after" or (stage == "patched" and zhero.patched("reserve"))

    async def process(name):
        await zhero.sleep(DAY, name=f"start {name}")
        for round_ in "12":
            if is_new():
                await recording_step(calls, "reserve")(f"reserve {name}{round_}")
            await recording_step(calls, "parse")(f"parse {name}{round_}")
            await zhero.sleep(DAY)

    return job_task(lambda: asyncio.gather(*map(process, "ab")) if is_parallel else process("a"))


@pytest.mark.parametrize("is_parallel", variants([False, True], in_ci=[True]))
@pytest.mark.parametrize(
    ("stages", "is_reserved"),
    [
        pytest.param(["before", "patched", "patched", "patched"], True, id="not yet there"),
        pytest.param(["before", "before", "patched", "patched"], False, id="already past"),
        pytest.param(["patched", "patched", "after", "after"], True, id="patch removed"),
    ],
)
async def test_job_takes_the_new_path_unless_it_had_passed_the_place(stages, is_reserved, is_parallel):
    calls = []
    async with TestNode([version(calls, stages[0])], replay=not is_parallel) as node:
        for day, stage in enumerate(stages):
            node.set_tasks([version(calls, stage, is_parallel=is_parallel)])
            job = job if day else await node.enqueue("job")  # noqa: F821
            await node.advance(DAY + 60 if day else 0)
        await job.result(timeout=10)
    names = ["parse", "reserve"] if is_reserved else ["parse"]
    assert sorted(calls) == [f"{name} {it}{n}" for name in names for it in "ab"[: 1 + is_parallel] for n in "12"]


async def test_each_name_has_its_own_answer():
    async def before():
        await zhero.sleep(DAY)

    async def after():
        first = zhero.patched("first")
        await zhero.sleep(DAY)
        answers = [first, zhero.patched("second"), zhero.patched("first")]
        await zhero.sleep(DAY)
        return answers

    assert await run_across_deploy(before, after) == [False, True, False]


async def test_answer_is_true_outside_a_job_and_misuse_is_refused():
    @zhero.step
    async def inside():
        zhero.patched("change")

    assert zhero.patched("change")
    with pytest.raises(zhero.ParamsInvalid, match="not empty"):
        zhero.patched("")
    with pytest.raises(zhero.JobFailed, match="inside a step"):
        await run_job(inside)
