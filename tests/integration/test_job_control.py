"""The calls that integrations build on: `get_hub`, `Skip`, `set_timeout`, `is_on_loop` and the option `factory`."""

import asyncio
import importlib
import time

import pytest

import zhero
from tests.support.seeds import variants

FACTORY = """
import functools, time, zhero

def make(greeting, name):
    @zhero.task(name=name, executor="process", grace=0.1, timeout=600, factory=functools.partial(make, greeting))
    def greet(to, limit=None):
        if limit is not None:
            zhero.current().set_timeout(limit)
            time.sleep(600)
        return f"{greeting} {to} from {name}, among {len(zhero.get_hub().status_sync().members)}"

    return greet
"""


@pytest.fixture
def greet(tmp_path, monkeypatch):
    (tmp_path / f"{tmp_path.name}.py").write_text(FACTORY)
    monkeypatch.syspath_prepend(tmp_path)
    return importlib.import_module(tmp_path.name).make("hello", "greeter")


@pytest.mark.slow
@pytest.mark.anyio
async def test_child_gets_its_task_from_the_factory_and_can_shorten_its_timeout(greet):
    async with zhero.Node(tasks=[greet]):
        assert await (await greet.enqueue("ann")).result(60) == "hello ann from greeter, among 1"
        with pytest.raises(zhero.JobTimedOut, match=r"after 0\.05 s"):
            await (await greet.enqueue("ann", 0.05)).result(60)


@pytest.mark.parametrize("factory", [lambda name: None, "module:function", time.sleep])
def test_factory_that_a_child_cannot_import_is_refused(factory):
    with pytest.raises(zhero.TaskInvalid, match="top level of an importable module"):
        zhero.task(name="work", executor="process", factory=factory)(lambda: None)


@pytest.mark.anyio
async def test_set_timeout_extends_the_timeout_and_refuses_other_values():
    @zhero.task(timeout=0.05)
    async def slow():
        with pytest.raises(zhero.ParamsInvalid, match="timeout=-1"):
            zhero.current().set_timeout(-1)
        zhero.current().set_timeout(600)
        await asyncio.sleep(0.2)
        return "done"

    async with zhero.Node(tasks=[slow]):
        assert await (await slow.enqueue()).result(60) == "done"


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("expired", "error"),
    variants(
        [(False, "was skipped: Skip: too late"), (True, "expired: too late")],
        in_ci=[(False, "was skipped: Skip: too late")],
    ),
)
async def test_skipped_job_is_neither_retried_nor_a_failed_job(expired, error):
    runs = []

    @zhero.task(retries=3, backoff=0)
    async def remind():
        runs.append(1)
        raise zhero.Skip("too late", expired=expired)

    async with zhero.Node(tasks=[remind]) as node:
        job = await remind.enqueue()
        with pytest.raises(zhero.JobExpired if expired else zhero.JobFailed, match=error):
            await job.result(60)
        assert (await job.view()).status == ("expired" if expired else "skipped")
        assert (runs, await node.failed_jobs()) == ([1], {})


@pytest.mark.anyio
async def test_get_hub_returns_the_node_which_knows_its_loop():
    async with zhero.Node(tasks=[]) as node:
        assert zhero.get_hub() is node
        assert node.is_on_loop
        assert not await asyncio.to_thread(lambda: node.is_on_loop)


@pytest.mark.parametrize(
    ("option", "hint"), [("time_limit", "timeout"), ("rate_limit", "rate"), ("acks_late", "delivery")]
)
def test_celery_option_name_gets_the_equivalent_as_a_hint(option, hint):
    with pytest.raises(zhero.TaskInvalid, match=f"did you mean {hint}\\?"):
        zhero.task(name="work", **{option: 1})(lambda: None)
