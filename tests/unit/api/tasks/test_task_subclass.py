"""Subclasses of Task choose their own names, and inline runs have a job context."""

import asyncio

import pytest

import zhero
from zhero.testing import TestNode


def test_subclass_may_reuse_the_method_names_of_the_task_base_class():
    attributes = vars(zhero.Task)
    methods = [name for name, value in attributes.items() if hasattr(value, "__get__") and "__" not in name]
    names = {*methods, "spec", "call", "handler", "_function", "_signature", "_definition", "_hub", "function_name"} - {
        "run",
        "enqueue",
    }

    def run(self, number):
        return [getattr(self, name)() for name in names].count("mine") + number

    task = type("Own", (zhero.Task,), {**dict.fromkeys(names, lambda self: "mine"), "name": "own", "run": run})()

    async def main():
        async with TestNode([task]) as node:
            jobs = [await task.enqueue(1), await node.enqueue(task, {"number": 1})]
            return [await job.result(10) for job in jobs]

    assert asyncio.run(main()) == [task.run(1)] * 2 == [len(names) + 1] * 2


def test_current_job_is_available_when_a_task_runs_inline():
    @zhero.task
    async def resume():
        await zhero.current().save(3)
        return zhero.current().task, zhero.current().attempt, zhero.current().saved

    @zhero.task
    def tries():
        return zhero.current().tries

    assert asyncio.run(resume.run()) == ("resume", 1, 3)
    assert tries.run() == 1
    with pytest.raises(zhero.NotRunning):
        zhero.current()
