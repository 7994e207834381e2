"""Every way in which a job enters a queue keeps the job's context, and applies deduplication."""

import asyncio
import json
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import timedelta
from unittest import mock

import pytest

import zhero
from tests.integration.rule_tasks import ALERT, ALERT_BATCH, EDIT, EXECUTORS, FORMS, WORK, arguments, edit, tenant
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._api.client.session import close_sessions
from zhero._api.commits.inbox_writer import InboxWriter
from zhero._dashboard.actions import run_action
from zhero._model.schema.ids import parse_job_id
from zhero._runtime.channel import channel_of
from zhero._runtime.history import rows
from zhero._runtime.history.queries import find
from zhero._runtime.storage.inbox import reader, relay

pytestmark = pytest.mark.anyio

HOUR = timedelta(hours=1)


@contextmanager
def acting_for(name):
    token = tenant.set(name)
    try:
        yield
    finally:
        tenant.reset(token)


def node_for(task, middleware=None, **settings):
    middleware = [zhero.Carry(tenant)] if middleware is None else middleware
    return zhero.Node([task], middleware=middleware, drain_timeout=0, **(settings or {"durability": "memory"}))


async def finished(task, key, action=""):
    job = await task.enqueue(**arguments(task, key, action))
    with suppress(zhero.JobFailed):
        await job.result(PATIENCE_S)
    return job


async def enter(entrance, node, task, form):
    """Create a job through an entrance, and return its id. An operator takes each step that an operator can take."""
    match entrance:
        case "enqueue":
            return (await task.enqueue(**arguments(task, entrance))).id
        case "enqueue_soon":
            return task.enqueue_soon(**arguments(task, entrance)).id
        case "enqueue_sync":
            return (await asyncio.to_thread(task.enqueue_sync, **arguments(task, entrance))).id
        case "batch":
            return (await zhero.Task.enqueue_many(task, [arguments(task, entrance)]))[0].id
        case "another job":
            return await (await task.enqueue(**arguments(task, entrance, "enqueue"))).result(PATIENCE_S)
        case "automatic retry":
            return (await task.enqueue(**arguments(task, entrance, "fail once"))).id
        case "failure handler":
            await node.discard((await finished(task, entrance, "discard once")).id)
            return (await until(lambda: node.history(ALERT[form.split()[0]])))[0].id
        case "retry" | "bulk retry":
            job = await finished(task, entrance, "discard once")
            with acting_for("operator"):
                assert await (node.retry(job.id) if entrance == "retry" else node.retry_failed(task))
            return job.id
        case "run_again":
            job = await finished(task, entrance)
            with acting_for("operator"):
                return (await node.run_again(job.id)).id
        case "schedule":
            await node.plan("soon", task, arguments(task), frequency="10ms", times=1)
            return (await until(lambda: node.history(schedule="plan:soon")))[0].id
        case "run_now":
            plan = await node.plan("later", task, arguments(task), frequency=HOUR)
            with acting_for("operator"):
                return (await plan.run_now()).id
        case "workflow step":
            flow = zhero.Flow("steps")
            step = ALERT.get(form) or ALERT_BATCH[form]
            flow.add(step.options(headers={"region": "eu"}), **arguments(step))
            return (await flow.enqueue()).id


ENTRANCES = (
    *("enqueue", "batch", "another job", "automatic retry", "failure handler", "retry", "bulk retry", "run_again"),
    *("schedule", "run_now", "workflow step", "enqueue_soon", "enqueue_sync"),
)


@pytest.mark.parametrize("form", variants(FORMS, in_ci=["async"]))
async def test_every_entrance_keeps_the_context(form):
    task = WORK[form].options(headers={"region": "eu"})
    async with node_for(task) as node:
        node.set_tasks([*node.tasks.values(), *ALERT_BATCH.values()])
        for entrance in ENTRANCES:
            with acting_for(f"tenant of {entrance}"):
                job_id = await enter(entrance, node, task, form)
            assert await node.result(job_id, PATIENCE_S) == [f"tenant of {entrance}", "eu"]
        assert await (await task.enqueue(**arguments(task))).result(PATIENCE_S) == ["public", "eu"]


@pytest.mark.parametrize("form", variants(FORMS, in_ci=["async"]))
async def test_no_entrance_adds_a_duplicate(form, tmp_path, caplog):
    task, export = WORK[form], tmp_path / "export"
    action = "discard once" if "batch" in form else ""  # Only whole items are compared.
    same = arguments(task, "a", action)
    async with node_for(task) as node:
        failed, done = await finished(task, "a", "discard once"), await finished(task, "a", action)
        plan = await node.plan("later", task, same, frequency=HOUR)
        kept = await task.options(run_in=HOUR).enqueue(**same)
        async with node_for(task, cluster="other", durability="memory", workers=0) as other:
            exported = await task.on(other).enqueue(**same)
            await other.export_jobs(export)
        entrances = {
            "enqueue": (lambda: task.enqueue(**same), lambda job: job.existed),
            "enqueue_soon": (lambda: node.job(task.enqueue_soon(**same).id), lambda job: job.id == kept.id),
            "enqueue_sync": (lambda: asyncio.to_thread(task.enqueue_sync, **same), lambda job: job.existed),
            "batch": (lambda: zhero.Task.enqueue_many(task, [same]), lambda jobs: jobs[0].existed),
            "run_again": (lambda: node.run_again(done.id), lambda job: job.existed and "was merged" in caplog.text),
            "run_now": (plan.run_now, lambda job: job.existed),
            "retry": (lambda: node.retry(failed.id), lambda is_retried: not is_retried),
            "bulk retry": (node.retry_failed, lambda count: count == 0),
            "import": (
                lambda: node.import_jobs(export),
                lambda summary: (summary.added.jobs, summary.merged) == (0, 1),
            ),
        }
        await node.pause(task)
        for entrance, (call, is_expected) in entrances.items():
            assert is_expected(await call()), entrance
            assert list(await node.all_jobs(task)) == [kept.id], entrance
        assert (await node.job(exported.id)).id == kept.id
        await kept.cancel()
        assert await node.retry(failed.id)


@pytest.mark.release
@pytest.mark.parametrize("executor", variants(EXECUTORS, in_ci=["async"]))
async def test_newest_call_wins_with_its_context_in_the_inbox_and_in_an_import(executor, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(relay, "BATCH_COUNT", 1)
    task, export = EDIT[executor], tmp_path / "export"
    async with node_for(task, data_dir=tmp_path / "data"):
        await task.options(run_in=HOUR).enqueue("b", "before the export")
    async with node_for(task, cluster="other", durability="memory", workers=0) as other:
        with acting_for("globex"):
            _, exported = await task.enqueue_many([{"key": key, "action": "exported"} for key in "ab"])
        await other.export_jobs(export)
    node, jobs = node_for(task, data_dir=tmp_path / "data"), []
    for name in ("first", "second", "last"):
        with acting_for(name):
            jobs += await asyncio.to_thread(write_to_inbox, task, name)
    async with node:
        assert [await node.result(job.id, PATIENCE_S) for job in jobs] == [["last", "last"]] * 3
        assert f"merged into their duplicates task={task.name} count=2" in caplog.text
        await node.import_jobs(export)
        assert await node.result(exported.id, PATIENCE_S) == ["globex", "exported"]
        assert not await node.all_jobs()
        assert (await node.stats()).totals["started"] == 2


def write_to_inbox(task, *actions):
    """Store calls of a unique task, as zhero 0.5.0 does, or as happens to jobs that are refused after a commit."""
    with mock.patch.object(InboxWriter, "why_node_is_needed", return_value=""):
        jobs = [task.enqueue_sync("a", action) for action in actions]
    close_sessions()
    return jobs


@pytest.mark.parametrize("executor", variants(EXECUTORS, in_ci=["async"]))
@pytest.mark.parametrize("tasks", variants([EDIT, WORK], in_ci=[EDIT]), ids=["replace", "keep"])
async def test_overdue_job_in_the_journal_merges_with_the_inbox_before_it_starts(executor, tasks, tmp_path):
    task = tasks[executor]
    async with node_for(task, data_dir=tmp_path, workers=0):
        stored = await task.enqueue("a", "journal")
    node = node_for(task, data_dir=tmp_path)
    (late,) = await asyncio.to_thread(write_to_inbox, task, "inbox")
    async with node:
        results = [await node.result(job.id, PATIENCE_S) for job in (stored, late)]
        assert results == [["public", "inbox" if tasks is EDIT else None]] * 2
        assert (await node.stats()).totals["started"] == 1


async def test_client_that_overtakes_the_inbox_keeps_its_arguments(tmp_path, monkeypatch):
    task, scan = EDIT["async"], reader.InboxReader._scan
    is_scanning, may_read = asyncio.Event(), asyncio.Event()

    async def scan_late(*arguments):
        is_scanning.set()
        await may_read.wait()
        await scan(*arguments)

    async def overtake():
        await is_scanning.wait()
        async with zhero.Client() as client:
            await task.on(client).enqueue("a", "client")
        may_read.set()

    async with node_for(task, data_dir=tmp_path):
        pass
    node = node_for(task, data_dir=tmp_path)
    jobs = await asyncio.to_thread(write_to_inbox, task, "first", "second")
    monkeypatch.setattr(reader.InboxReader, "_scan", scan_late)
    overtaking = asyncio.create_task(overtake())
    async with node:
        await overtaking
        assert [await node.result(job.id, PATIENCE_S) for job in jobs] == [["public", "client"]] * 2
        assert (await node.stats()).totals["started"] == 1


async def test_run_again_within_the_window_of_a_unique_job_reports_the_duplicate(caplog):
    task = zhero.task(name="once_an_hour", unique=zhero.Unique("key", per=HOUR))(edit)
    async with node_for(task) as node:
        done = await finished(task, "a")
        again = await node.run_again(done.id)
        assert (again.existed, again.id) == (True, done.id)
        assert "the call was merged into its duplicate" in caplog.text


class Region(zhero.Middleware):
    name = None

    @contextmanager
    def enqueue(self, context):
        if self.name:
            context.headers["region"] = context.headers["tenant"] = self.name
        yield


async def test_job_without_context_does_not_get_that_of_the_operator():
    task, region = WORK["async"], Region()
    async with node_for(task, [zhero.Carry(tenant), region]) as node:
        job, plan = await finished(task, "a"), await node.plan("later", task, frequency=HOUR)
        with acting_for("operator"):
            region.name = "office"
            for call in (plan.run_now, lambda: node.run_plan("later"), lambda: node.run_again(job.id)):
                assert await (await call()).result(PATIENCE_S) == ["public", None]
            requests = {"run-plan": {"name": "later"}, "run-again": {"id": job.id}, "enqueue": {"task": task.name}}
            for action, request in requests.items():
                reply = await run_action(node, action, json.dumps(request).encode(), "ann")
                job_id = reply["done"]["id"] if action == "run-again" else reply["done"]
                assert await node.result(job_id, PATIENCE_S) == ["public", None], action


async def test_schedule_keeps_the_headers_of_a_custom_hook():
    task, region = WORK["async"], Region()
    async with node_for(task, [zhero.Carry(tenant), region]) as node:
        region.name = "acme"
        await node.plan("often", task, frequency="10ms")
        region.name = "office"
        assert await (await node.run_plan("often")).result(PATIENCE_S) == ["acme", "acme"]
        assert (await until(lambda: node.history(schedule="plan:often")))[0].result == ["acme", "acme"]


async def test_plan_needs_headers_if_a_hook_raises():
    class NeedsRequest(zhero.Middleware):
        def enqueue(self, context):
            raise LookupError("no request")

    async with node_for(WORK["async"], [NeedsRequest()]) as node:
        with pytest.raises(zhero.ParamsInvalid, match=r"no request.*pass `headers`"):
            await node.plan("later", WORK["async"], frequency=HOUR)
        assert await node.plans() == []
        await node.plan("later", WORK["async"], frequency=HOUR, headers={"tenant": "acme"})


@pytest.mark.release
async def test_child_passes_on_the_context_of_hooks_that_it_does_not_have():
    task, region = WORK["process"], Region()
    region.name = "acme"
    async with node_for(task, [region]) as node:
        job_id = await (await task.enqueue("a", "enqueue")).result(PATIENCE_S)
        await node.result(job_id, PATIENCE_S)
        found = await find(channel_of(node).ask, parse_job_id(job_id))
    assert dict(found.headers()) == {"tenant": "acme", "region": "eu"}


def test_node_refuses_a_process_task_that_would_run_without_its_middleware():
    def select_tenant():
        return acting_for("acme")

    with pytest.raises(zhero.ConfigError, match="select_tenant: add it to the task's `middleware`"):
        zhero.Node([WORK["process"]], middleware=[select_tenant])
    with pytest.raises(zhero.ConfigError, match="cannot set the variable 'local'"):
        zhero.Node([WORK["process"]], middleware=[zhero.Carry(ContextVar("local"))])
    zhero.Node([WORK["async"]], middleware=[select_tenant, zhero.Carry(ContextVar("local"))])


async def test_job_whose_headers_are_unknown_runs_again_only_with_stated_ones(monkeypatch):
    monkeypatch.setattr(rows, "context_headers", lambda headers: None)
    async with node_for(WORK["async"]) as node:
        job = await finished(WORK["async"], "a")
        assert await (await node.run_again(job.id, headers={"tenant": "acme"})).result(PATIENCE_S) == ["acme", None]
        with pytest.raises(zhero.ParamsInvalid, match="does not have its headers"):
            await node.run_again(job.id)


async def test_batch_that_changes_the_context_is_refused():
    def batch():
        with acting_for("acme"):
            yield {"key": "a"}

    for middleware in (zhero.Carry(tenant), Region()):
        async with node_for(WORK["async"], [middleware]):
            await WORK["async"].enqueue_many({"key": key} for key in "bc")
            with pytest.raises(zhero.ParamsInvalid, match="the batch changes a context variable"):
                await WORK["async"].enqueue_many(batch())
