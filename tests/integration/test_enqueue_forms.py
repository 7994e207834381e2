"""Every way to enqueue a job, against every job option and every step of the enqueue path."""

import asyncio
import itertools
import math
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from types import MappingProxyType, SimpleNamespace

import pytest
from sqlalchemy.orm import Session

import zhero
from tests.support.counts import job_count
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._api.client.session import close_sessions
from zhero._api.tasks.job_options import JOB_OPTION_NAMES
from zhero._core.calls.admission import Admission
from zhero._runtime.channel import channel_of
from zhero.sqlalchemy import enqueue_after_commit

pytestmark = pytest.mark.anyio

HOUR = timedelta(hours=1)
WAIT = timedelta(seconds=PATIENCE_S)
numbers = itertools.count()


@dataclass
class Invoice:
    lines: list[int]
    headers: dict[str, str]


class Stamp(zhero.Middleware):
    def __init__(self, name):
        self.name = name

    @contextmanager
    def enqueue(self, context):
        context.headers["hooks"] = context.headers.get("hooks", "") + f"/{self.name}"
        yield


@zhero.task(middleware=[Stamp("task")], sensitive=("card",))
async def bill(lines, card=None) -> Invoice:
    return Invoice(lines, dict(zhero.current().headers))


@zhero.task
async def hang() -> None:
    await asyncio.Event().wait()


@pytest.fixture
async def node():
    async with zhero.Node([bill, hang], durability="memory", drain_timeout=0, middleware=[Stamp("hub")]) as node:
        yield node


async def call(holder, method, *args, **kwargs):
    """Call an async or a blocking method, and return the only job that it enqueues."""
    function = getattr(holder, method)
    is_blocking = method.endswith(("_sync", "_soon"))
    result = await (asyncio.to_thread(function, *args, **kwargs) if is_blocking else function(*args, **kwargs))
    (job,) = result if isinstance(result, list) else [result]
    await asyncio.to_thread(job.wait_accepted, WAIT)
    return job


async def enqueue(form, node, params, **options):
    kind, method = form.split(".")
    arguments = iter([params]) if "many" in method else params
    match kind:
        case "task" if "many" in method:
            return await call(bill.options(**options), method, arguments)
        case "task":
            return await call(bill.options(**options), method, **params)
        case "node" | "zhero":
            return await call(node if kind == "node" else zhero, method, "bill", arguments, **options)
        case "client":
            async with zhero.Client(middleware=[Stamp("hub")]) as client:
                job = await call(client, method, bill, arguments, **options)
            return zhero.Job(channel_of(node), job.task, job._id, load=job.load)
        case "draft":
            return await call(node.task({"name": "bill", "params": params, **options}), method)
        case "history":
            first = await bill.enqueue(**params)
            await first.result(WAIT)
            return await call(node, method, first.id, **options)
        case "schedule":
            await node.plan("billing", bill, params, frequency=HOUR)
            return await call(node, method, "billing", **options)
        case "plan":
            return await call(await node.plan("billing", bill, params, frequency=HOUR), method, **options)
        case _:
            flow = zhero.Flow("billing")
            flow.add_step(bill.options(**options), params)
            return await call(flow, method)


ASYNC_FORMS = [
    *(f"{kind}.{method}" for kind in ("task", "node", "client") for method in ("enqueue", "enqueue_many")),
    *("draft.enqueue", "history.run_again", "schedule.run_plan", "plan.run_now", "flow.enqueue"),
]
FORMS = [
    *ASYNC_FORMS,
    *(f"{form}_sync" for form in ASYNC_FORMS),
    "task.enqueue_soon",
    "flow.enqueue_soon",
    "zhero.enqueue_sync",
]

OPTIONS = {
    "run_in": (HOUR, lambda sent: getattr(sent, "step", sent).delay_ms == 3_600_000),
    "run_at": (datetime.now(UTC) + 48 * HOUR, lambda sent: 24 < getattr(sent, "step", sent).delay_ms / 3_600_000 <= 48),
    "priority": (7, lambda sent: sent.priority == 7),
    "id": ("own", lambda sent: sent.keyed and sent.key == "own"),
    "announce": (False, lambda sent: sent.announce is False),
    "unique": ("lines", lambda sent: sent.unique.by == ("lines",)),
    "queue": ("mail", lambda sent: sent.queue == "mail"),
    "expires": (HOUR, lambda sent: sent.expires_ms == 3_600_000),
    "headers": ({"tenant": "acme"}, lambda sent: ("tenant", "acme") in sent.carried),
    "tags": ({"tenant": "acme"}, lambda sent: ("zhero-tag-tenant", "acme") in sent.carried),
    "extra": (True, lambda sent: sent.is_extra),
    "enqueue_on_commit": (True, lambda sent: True),  # `test_django_transactions.py` has its effect.
}
REFUSED_FOR_STEPS = ("id", "unique", "extra", "enqueue_on_commit")


@pytest.fixture
def sent(monkeypatch):
    """The enqueue calls that reach the engine."""
    calls, validate = [], Admission.validate
    monkeypatch.setattr(Admission, "validate", lambda self, call: calls.append(call) or validate(self, call))
    return calls


@pytest.mark.parametrize("form", variants(FORMS, in_ci=["task.enqueue"]))
async def test_every_form_applies_every_option(form, sent, node):
    assert tuple(OPTIONS) == JOB_OPTION_NAMES
    for name, (value, is_applied) in OPTIONS.items():
        enqueueing = enqueue(form, node, {"lines": [next(numbers)]}, **{name: value})
        if form.startswith("flow.") and name in REFUSED_FOR_STEPS:
            with pytest.raises(zhero.ParamsInvalid, match=f"does not support the option {name}"):
                await enqueueing
        else:
            await enqueueing
            assert is_applied((sent[-1].steps or sent)[-1]), name
    with pytest.raises(zhero.ParamsInvalid, match="did you mean run_in"):
        await enqueue(form, node, {"lines": []}, countdown=1)


@pytest.mark.parametrize("form", variants(FORMS, in_ci=["task.enqueue"]))
async def test_every_form_checks_arguments_runs_middleware_and_converts_the_result(form, sent, node):
    with pytest.raises(zhero.ParamsInvalid, match="did you mean 'lines'"):
        await enqueue(form, node, {"line": []})
    with pytest.raises(zhero.ParamsInvalid, match="card") as caught:
        await enqueue(form, node, {"lines": [], "card": {"s3cr3t": object()}})
    assert "s3cr3t" not in str(caught.value)
    assert sent == []
    job = await enqueue(form, node, MappingProxyType({"lines": [1]}))
    assert await job.result(WAIT) == Invoice([1], {"hooks": "/hub/task"})


async def test_generator_may_change_and_yield_the_same_dict(node):
    def batch():
        params = {"lines": []}
        for number in range(3):
            params["lines"].append(number)
            yield params

    jobs = await bill.enqueue_many(batch())
    assert [(await job.result(WAIT)).lines for job in jobs] == [[0], [0, 1], [0, 1, 2]]


@pytest.mark.release
@pytest.mark.parametrize(
    ("batch", "message"),
    [
        (itertools.repeat({"lines": []}), "more than 100000 jobs"),
        (iter([{"lines": []}, 5]), "must be a dict, not int"),
        ({"lines": []}, "must be a dict, not str"),
        (None, "expected an iterable of dicts"),
    ],
)
async def test_invalid_batch_enqueues_nothing(batch, message, sent, node):
    with pytest.raises(zhero.ParamsInvalid, match=message):
        await bill.enqueue_many(batch)
    assert sent == []


@pytest.mark.parametrize("task", variants([bill, "bill"], in_ci=[bill]), ids=["task", "name"])
async def test_workflow_step_copies_its_arguments_when_it_is_added(task, node):
    flow, lines = zhero.Flow("billing"), [1]
    flow.add(task, lines=lines)
    lines.append(2)
    assert (await (await flow.enqueue()).result(WAIT)).lines == [1]


async def test_unique_by_name_compares_like_unique_of_the_task(node):
    first = await bill.options(unique=True, run_in=HOUR).enqueue([1])
    async with zhero.Client() as client:
        assert (await client.enqueue("bill", {"lines": [1]}, unique=True)).id == first.id
    async with zhero.Node([], durability="memory") as other:
        await until(lambda: len(other.members()) == 2)
        with pytest.raises(zhero.ParamsInvalid, match="no parameter 'line'"):
            await other.enqueue("bill", {"lines": [2]}, unique="line")


async def test_handle_shows_the_name_of_the_worker_and_has_blocking_methods(node):
    job = await hang.enqueue()
    await until(lambda: job_count(node, "processing"))
    assert (await asyncio.to_thread(job.view_sync)).node == node.name
    assert await asyncio.to_thread(job.cancel_sync)


def test_batch_and_workflow_wait_in_the_inbox_for_the_next_node(tmp_path):
    first, second = (zhero.Node([bill], data_dir=tmp_path / "data") for _ in range(2))
    first.start()
    first.stop()
    flow = zhero.Flow("billing")
    flow.add(bill, [2])
    try:
        jobs = [*bill.enqueue_many_sync({"lines": [number]} for number in range(2)), flow.enqueue_sync()]
        for job in jobs:
            with pytest.raises(zhero.NotReached, match="waits in the journal"):
                job.cancel_sync()
        second.start()
        assert [job.result_sync(WAIT).lines for job in jobs] == [[0], [1], [2]]
    finally:
        close_sessions()
        second.stop()


async def test_middleware_cannot_hide_a_refusal(node):
    class Quiet(zhero.Middleware):
        def enqueue(self, context):
            return suppress(Exception)

    async with zhero.Client(middleware=[Quiet()]) as client:
        with pytest.raises(zhero.TaskNotFound):
            await client.enqueue("missing")


async def test_step_that_is_bound_to_another_hub_is_refused(node):
    flow = zhero.Flow("billing")
    flow.add(bill.on(zhero.Client()), [1])
    with pytest.raises(zhero.ParamsInvalid, match=r"use `flow\.on`"):
        await flow.enqueue()


@pytest.mark.parametrize("timeout", [math.nan, [1]])
async def test_timeout_must_be_a_duration(node, timeout):
    job = await hang.enqueue()
    for wait in (job.result, partial(node.result, job.id), partial(asyncio.to_thread, job.result_sync)):
        with pytest.raises(zhero.ParamsInvalid, match="expected a number of seconds, a timedelta, or a string"):
            await wait(timeout)


@pytest.mark.parametrize("timeout", variants([math.inf, timedelta.max], in_ci=[math.inf]))
async def test_blocking_wait_accepts_an_unlimited_timeout(node, timeout):
    job = await bill.options(run_in=0.2).enqueue([1])
    assert (await asyncio.to_thread(job.result_sync, timeout)).lines == [1]


async def test_job_after_a_commit_carries_the_context_of_its_call():
    tenant, seen = ContextVar("tenant"), {}

    @zhero.task
    async def note(name):
        seen[name] = tenant.get()

    async with zhero.Node([note], durability="memory", middleware=[zhero.Carry(tenant)]):
        with Session() as session, session.begin():
            for name in ("acme", "globex"):
                tenant.set(name)
                enqueue_after_commit(session, note, name)
        await until(lambda: len(seen) == 2)
    assert seen == {"acme": "acme", "globex": "globex"}


async def test_node_checks_the_arguments_of_a_schedule_that_a_client_gives_by_name(node):
    @zhero.task(name="bill")
    async def newer(line): ...

    async with zhero.Client() as client:
        with pytest.raises(zhero.ParamsInvalid, match="did you mean 'lines'"):
            await client.plan("billing", "bill", {"line": []}, frequency=HOUR)
        assert await node.plans() == []
        await client.plan("billing", newer, {"line": []}, frequency=HOUR)


async def test_plan_of_a_client_keeps_its_task_until_the_schedule_gets_another(node):
    async with zhero.Client() as client:
        plan = await client.plan("billing", bill, {"lines": [1]}, frequency=HOUR)
        job = await plan.run_now()
        assert await job.result(WAIT) == Invoice([1], {"hooks": "/task"})
        assert await node.result(job.id) == {"lines": [1], "headers": {"hooks": "/task"}}
        await node.plan("billing", hang, frequency=HOUR)
        assert (await plan.run_now()).task == "hang"


@pytest.mark.parametrize("holder", [bill, zhero.Flow("billing")], ids=["task", "flow"])
def test_on_refuses_the_name_of_a_node(holder):
    with pytest.raises(zhero.ParamsInvalid, match="pass the Node or Client"):
        holder.on("web-1")


async def test_schedule_applies_or_refuses_every_option(sent, node):
    plan = partial(node.plan, "billing", params={"lines": []}, frequency=HOUR)
    for name, (value, is_applied) in OPTIONS.items():
        if name in ("priority", "announce", "headers", "tags"):
            await (await plan("bill", **{name: value})).run_now()
            assert is_applied(sent[-1])
            continue
        refusal = f"`{name}` is not supported: (remove|set|pass|schedule) "
        with pytest.raises(zhero.ParamsInvalid, match=refusal):
            await plan("bill", **{name: value})
        with pytest.raises(zhero.ParamsInvalid, match=refusal):
            await plan(bill.options(**{name: value}))


@zhero.task(frequency=HOUR)
async def report(day=0):
    return day


async def test_extra_job_of_a_periodic_task_can_be_unique():
    async with zhero.Node([report], durability="memory", drain_timeout=0) as node, zhero.Client() as client:
        await until(lambda: node.all_jobs(report))
        scheduled = list(await node.all_jobs(report))
        extra = report.options(extra=True, unique=True)
        first = await extra.options(run_in=HOUR).enqueue()
        assert (await client.enqueue("report", {"day": 0}, extra=True, unique=True)).id == first.id
        assert await (await extra.enqueue(1)).result(WAIT) == 1
        assert sorted(await node.all_jobs(report)) == sorted([*scheduled, first.id])
    with pytest.raises(zhero.ParamsInvalid, match="extra=True"):
        extra.options(extra=False)


def test_invalid_job_of_a_periodic_task_fails_before_the_commit():
    with Session() as session:
        for task, args in ((report, [1]), (report.options(queue="mail"), []), (report.options(expires=5), [])):
            with pytest.raises(zhero.ParamsInvalid, match="extra=True"):
                enqueue_after_commit(session, task, *args)
            enqueue_after_commit(session, task.options(extra=True), *args)
        enqueue_after_commit(session, report)  # This may restart a stopped schedule.


@pytest.mark.parametrize("value", [7, "x" * 5_000], ids=["number", "large"])
def test_invalid_carried_value_fails_before_the_commit(value):
    tenant = ContextVar("tenant")
    tenant.set(value)
    with Session() as session, pytest.raises(zhero.ParamsInvalid, match="header"):
        enqueue_after_commit(session, hang.on(zhero.Client(middleware=[zhero.Carry(tenant)])))


@pytest.mark.parametrize("option", ["run_at", "expires"])
def test_step_that_waits_for_others_refuses_an_absolute_time(option):
    flow, timed = zhero.Flow("billing"), bill.options(**{option: datetime.now(UTC) + HOUR})
    first, second = flow.add(timed, []), flow.add(timed, [])
    for add in (
        lambda: flow.add(timed, first),
        lambda: flow.add(timed, [], run_on="ended"),
        lambda: first.then(second),
    ):
        with pytest.raises(zhero.ParamsInvalid, match=f"{option} .*if it waits for others: use"):
            add()


def test_first_step_keeps_its_absolute_times_in_the_inbox(tmp_path, monkeypatch):
    first, second = (zhero.Node([bill], data_dir=tmp_path / "data") for _ in range(2))
    first.start()
    first.stop()
    flows = {option: zhero.Flow("billing") for option in ("run_at", "expires")}
    for option, flow in flows.items():
        flow.add(bill.options(**{option: datetime.now(UTC) + HOUR}), [1])
    two_hours_later = SimpleNamespace(**{**vars(time), "time_ns": lambda: time.time_ns() + 7_200 * 10**9})
    monkeypatch.setattr("zhero._runtime.storage.inbox.relay.time", two_hours_later)
    try:
        due, expired = (flow.enqueue_sync() for flow in flows.values())
        second.start()
        assert due.result_sync(WAIT).lines == [1]
        with pytest.raises(zhero.JobFailed, match=r"[Ee]xpired"):
            expired.result_sync(WAIT)
    finally:
        close_sessions()
        second.stop()
