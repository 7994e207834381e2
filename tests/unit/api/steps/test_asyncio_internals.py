"""Tests of the self-check, and that a job waits in memory if asyncio cannot be read."""

import asyncio
import gc

import pytest

import zhero
from tests.support.steps import DAY, run_job
from zhero._api.steps import asyncio_internals, inspector


def eager_loop():
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


def uvloop_loop():
    return pytest.importorskip("uvloop").new_event_loop()


@pytest.mark.parametrize("debug", [False, True])
@pytest.mark.parametrize(
    "factory", [asyncio.new_event_loop, uvloop_loop, *[eager_loop] * hasattr(asyncio, "eager_task_factory")]
)
def test_this_python_passes_the_check_which_leaves_nothing_behind(factory, debug, caplog):
    with asyncio.Runner(loop_factory=factory, debug=debug) as runner:
        runner.run(asyncio_internals.check())
        loop = runner.get_loop()
        assert (asyncio.all_tasks(loop), [*asyncio_internals.timers_of(loop, lambda _: True)]) == (set(), [])
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.parametrize(
    ("name", "replacement", "fact"),
    [
        ("_EXITS", (), "context managers"),
        ("_WRAPPERS", (), "the coroutines of a task"),
        ("_GENERATOR_MANAGERS", (), "timeouts"),
        ("_without_gather", lambda future: [future], "what a task awaits"),
        ("timers_of", lambda *_: [], "timers"),
    ],
)
def test_check_notices_a_silent_change(name, replacement, fact, monkeypatch):
    monkeypatch.setattr(asyncio_internals, name, replacement)
    with pytest.raises(RuntimeError, match=fact):
        asyncio.run(asyncio_internals.check())


@pytest.mark.parametrize(("name", "fact"), [("blocks_of", "`with` blocks"), ("threads_in_variables", "variables")])
def test_check_of_threads_notices_a_silent_change(name, fact, monkeypatch):
    check = asyncio_internals.check_threads.__wrapped__
    check()
    monkeypatch.setattr(asyncio_internals, name, lambda thread_id, outermost_module: [])
    with pytest.raises(RuntimeError, match=fact):
        check()


@pytest.mark.anyio
@pytest.mark.parametrize("has_passed_check", [False, True])
async def test_job_waits_in_memory_if_its_tasks_cannot_be_read(has_passed_check, monkeypatch, caplog):
    checked = {type(asyncio.get_running_loop()): True} if has_passed_check else {}
    monkeypatch.setattr(inspector, "_IS_READABLE", checked)
    monkeypatch.setattr(asyncio_internals, "_EXITS", None if has_passed_check else ())

    async def job():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(zhero.sleep(365 * DAY), 0.2)
        await zhero.sleep(DAY)
        return zhero.current().attempt

    assert await run_job(job) == 1
    assert caplog.text.count("zhero cannot inspect the asyncio tasks of a job") == 1
