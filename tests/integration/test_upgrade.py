"""Tests of clusters that have nodes and clients of both the previous release and the current code."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, Program

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, random, sys
from contextvars import ContextVar
from datetime import timedelta
from pathlib import Path
import zhero

DATA_DIR = sys.argv[1]
NAME = DATA_DIR.partition("/")[0]
LARGE = random.Random(1).randbytes(3 * 2**20)
REQUEST = ContextVar("request", default="")
Path("runs").touch()

def record(text):
    with open("runs", "a") as file:
        file.write(text + "\\n")

def runs(prefix):
    return [line for line in Path("runs").read_text().splitlines() if line.startswith(prefix)]

@zhero.task(name=f"echo_{NAME}")  # Only this node has the task.
async def echo(value):
    return value

@zhero.task(name=f"request_{NAME}")
async def request():
    return REQUEST.get()

@zhero.task(name=f"limited_{NAME}", limits=[zhero.Limit("one", running=1)])
async def limited():
    record("limited start")
    await asyncio.sleep(0.01)
    record("limited end")

@zhero.task(announce=False)
async def note(text=""):
    record(text or zhero.current().job_id)
    return text

@zhero.task(unique="key")
async def unique(key): ...

@zhero.task(scope="all")
async def everywhere():
    record(f"everywhere {NAME}")

@zhero.task
async def report(arguments):
    record(f"report {arguments['to']}")

@zhero.task(name=f"mail_{NAME}", queue="mail", on_failure=report, expires=3600)
async def mail(to):
    raise zhero.Discard(f"no mailbox {to}")

async def run(task, **params):
    return await (await hub.enqueue(task, params)).result()

async def refusal(call):
    try:
        await call
    except zhero.NotAccepted as error:
        return "" if error.may_run else str(error)

async def enqueue_unique(key):
    return (await hub.enqueue("unique", {"key": key}, run_in=3600)).id

async def enqueue_together(prefix):
    # Enqueue jobs with custom ids and unique jobs in merged calls, and return their ids.
    calls = [hub.enqueue("note", id=f"{prefix} {number}") for number in range(20)]
    calls += [hub.enqueue("unique", {"key": f"{prefix} {number}"}, run_in=3600) for number in range(20)]
    return [job.id for job in await asyncio.gather(*calls)]

async def start_flow(first, second):
    flow = zhero.Flow("flow", result_ttl=3600).on(hub)
    words = flow.map("note", text=flow.add(first, value=["flow a", "flow b"]))
    flow.add("note", text="flow cleanup", run_on="failed")
    flow.add(second, value=words)
    return (await flow.enqueue()).id

async def create_plans():
    await hub.plan("daily", "note", cron="0 9 1 1 *", tz="Europe/Berlin", times=5)
    await hub.plan("trial", "note", frequency=timedelta(hours=1), until=timedelta(days=3))
    await hub.plan("paused", "note", frequency=timedelta(hours=1))

async def plan_missing_task():
    try:
        await hub.plan("typo", "missing", frequency=timedelta(hours=1))
    except zhero.TaskNotFound:
        return "refused"

async def plans():
    return {it.name: [it.paused, it.times, str(it.next_at), str(it.until)] for it in await hub.plans()}

async def is_settled():
    status = await hub.status()
    return [len(it.tasks) > 1 for it in status.members] == [True, True] and not status.degraded

@zhero.task(name=f"pages_{NAME}")
async def pages(turns):
    job = zhero.current()
    await job.save([*(job.saved or []), job.attempt])
    if len(job.saved) < turns:
        raise zhero.Snooze(run_in=0.01)
    return job.saved

approval = zhero.Message("approval", int)

@zhero.step
async def double(number: int) -> int:
    record(f"step {number}")
    return 2 * number

@zhero.task(name=f"durable_{NAME}")
async def durable(first):
    return [await double(first), await double(await approval.receive())]

@zhero.task
async def resumed(first):
    return [await double(first), await double(await approval.receive())]

async def is_suspended(job):
    return (await hub.job(job)).status == "suspended"

middleware = [zhero.Carry(REQUEST)]
if NAME == "client":
    hub = zhero.Client("upgrade", middleware=middleware)
else:
    tasks = [echo, request, limited, note, unique, everywhere, report, mail, pages, durable, resumed]
    hub = zhero.Node(tasks, cluster="upgrade", name=NAME, data_dir=DATA_DIR, middleware=middleware)
"""
NODES = ("first", "second")
ORDERS = {"old owner": (PREVIOUS, CURRENT), "new owner": (CURRENT, PREVIOUS)}


class Cluster(NamedTuple):
    deployment: Deployment
    callers: list[Program]
    """The owner, the other node, an old client and a new client."""


def start_nodes(deployment: Deployment, order: str) -> tuple[Program, Program]:
    """Start the nodes "first" and "second", of which the first is the owner."""
    first = deployment.start(ORDERS[order][0], "first")
    first.wait_until("hub.is_owner")
    second = deployment.start(ORDERS[order][1], "second")
    for node in (first, second):
        node.wait_until("is_settled()")
    return first, second


@pytest.fixture(scope="module", params=ORDERS)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Deployment(tmp_path_factory.mktemp("upgrade"), APPLICATION) as deployment:
        nodes = start_nodes(deployment, request.param)
        yield Cluster(deployment, [*nodes, deployment.start(PREVIOUS, "client"), deployment.start(CURRENT, "client")])
        assert not [reason for reason in nodes[0]("(await hub.stats()).dropped") if "Wire" in reason]
        assert "task definitions differ" not in deployment.log.read_text()


def test_jobs_run_on_both_nodes_with_their_context(cluster: Cluster) -> None:
    for caller in cluster.callers:
        for node in NODES:
            assert caller(f"[REQUEST.set('17'), await run('request_{node}')][1]") == "17"


def test_large_arguments_and_results_arrive(cluster: Cluster) -> None:
    for caller in cluster.callers:
        for node in NODES:
            assert caller(f"await run('echo_{node}', value=LARGE) == LARGE")


def test_broadcast_runs_on_both_nodes(cluster: Cluster) -> None:
    for caller in cluster.callers:
        caller("run('everywhere')")
    assert sorted(cluster.callers[0]("runs('everywhere')")) == ["everywhere first"] * 4 + ["everywhere second"] * 4


def test_limit_holds_across_both_nodes(cluster: Cluster) -> None:
    for caller in cluster.callers:
        caller(f"asyncio.gather(*[run('limited_' + node) for node in {NODES} * 2])")
    assert cluster.callers[0]("runs('limited')") == ["limited start", "limited end"] * 16


def test_duplicates_are_recognized(cluster: Cluster) -> None:
    first, *others = [caller("asyncio.gather(enqueue_unique(1), enqueue_unique(2))") for caller in cluster.callers]
    assert len(set(first)) == 2
    assert others == [first] * 3


def test_jobs_of_a_merged_call_keep_their_custom_ids(cluster: Cluster) -> None:
    for number, caller in enumerate(cluster.callers):
        ids = caller(f"enqueue_together('own{number}')")[:20]
        caller.wait_until(f"len(runs('own{number}')) >= 20")
        assert sorted(caller(f"runs('own{number}')")) == sorted(ids)


def test_workflow_has_steps_on_both_nodes(cluster: Cluster) -> None:
    for starter, reader in zip(cluster.callers, reversed(cluster.callers), strict=True):
        flow = starter("start_flow('echo_first', 'echo_second')")
        assert reader(f"hub.result({flow!r})") == ["flow a", "flow b"]
        reader.wait_until(f"(await hub.workflow({flow!r})).is_complete")
    assert sorted(cluster.callers[0]("runs('flow')")) == ["flow a"] * 4 + ["flow b"] * 4


def test_all_callers_manage_the_same_schedules(cluster: Cluster) -> None:
    callers = cluster.callers
    for creator, changer in zip(callers, [*callers[1:], callers[0]], strict=True):
        assert creator("plan_missing_task()") == "refused"
        creator("create_plans()")
        changer("hub.pause_plan('paused')")
        before = creator("plans()")
        assert [name for name, (is_paused, *_) in before.items() if is_paused] == ["paused"]
        for caller in callers:
            caller("create_plans()")
            assert (caller("plans()"), caller("len(await hub.all_jobs('runPlan'))")) == (before, 3)
        changer("hub.resume_plan('paused')")
        assert creator("(await plans())['paused'][0]") is False
        changer("[await hub.remove_plan(name) for name in await plans()]")
        assert [caller("plans()") for caller in callers] == [{}] * 4


def test_failed_jobs_are_handled_and_found(cluster: Cluster) -> None:
    first, second, *_ = cluster.callers
    first("hub.enqueue('mail_second', {'to': 'ann@example.com'})")
    second("hub.enqueue('mail_first', {'to': 'bob@example.com'})")
    first.wait_until("len(runs('report')) == 2")
    for caller in cluster.callers:
        caller.wait_until("len(await hub.failed_jobs(text='@example.com')) == 2")
        assert caller("sum(group.count for group in await hub.failure_groups())") == 2
    assert second("hub.discard_failed(text='@example.com')") == 2


def test_paused_jobs_are_listed_and_later_in_the_history(cluster: Cluster) -> None:
    first, second, *_ = cluster.callers
    assert second("hub.pause('note')") == []
    jobs = [node("(await hub.enqueue('note', {'text': 'listed'})).id") for node in (first, second)]
    for caller in cluster.callers:
        reasons = caller("{id: job.reason.kind for id, job in (await hub.all_jobs('note', stage='waiting')).items()}")
        assert reasons == dict.fromkeys(jobs, "paused")
    first("hub.resume('note')")
    for caller in cluster.callers:
        caller.wait_until(f"{{job.id for job in await hub.history('note', text='listed')}} == set({jobs})")
        assert sorted(caller("[job.id for job in await hub.history(params={'text': 'listed'})]")) == sorted(jobs)


def test_jobs_of_both_nodes_are_woken_and_cancelled_by_filter(cluster: Cluster) -> None:
    def enqueue_delayed(text: str) -> list[str]:
        return [node(f"(await hub.enqueue('note', {{'text': {text!r}}}, run_in=3600)).id") for node in nodes]

    nodes = cluster.callers[:2]
    for caller in cluster.callers:
        for job in enqueue_delayed("morning"):
            assert caller(f"[await hub.wake({job!r}), await hub.result({job!r})]") == [True, "morning"]
        enqueue_delayed("night")
        assert caller("hub.cancel_waiting('note', text='night')") == 2


def test_tags_and_new_filters_are_refused(cluster: Cluster) -> None:
    tags = "tags={'tenant': 'acme'}"
    calls = [f"enqueue('note', {tags})", f"plan('tagged', 'note', frequency='1h', {tags})", f"pause('note', {tags})"]
    for caller in cluster.callers:
        if caller("hasattr(zhero.JobView('', ''), 'tags')"):
            for call in (*calls, f"cancel_waiting({tags})", "discard_failed(params={'to': 'ann'})"):
                assert "needs zhero 0.6.0 on every member" in str(caller(f"refusal(hub.{call})")), call


def test_durable_steps_and_messages_work_on_the_previous_release(cluster: Cluster) -> None:
    """On the other node, `receive` waits for the end of the upgrade (`test_mail_upgrade.py`)."""
    *nodes, old_client, new_client = cluster.callers
    [worker] = [node("NAME") for node in nodes if node("zhero.__version__").startswith(PREVIOUS)]
    for primary in nodes:
        for sender in (old_client, new_client):
            job = primary(f"(await hub.enqueue('durable_{worker}', {{'first': 1}})).id")
            primary.wait_until(f"is_suspended({job!r})")
            sender(f"approval.send({job!r}, 2, hub=hub)")
            assert primary(f"hub.result({job!r})") == [2, 4]
    assert nodes[0]("runs('step')") == ["step 1", "step 2"] * 4


def test_checkpoints_are_saved_across_releases(cluster: Cluster) -> None:
    for primary in cluster.callers[:2]:
        for worker in NODES:
            assert primary(f"run('pages_{worker}', turns=3)") == [1, 2, 3]


def test_each_release_imports_the_export_of_the_other(cluster: Cluster, tmp_path: Path) -> None:
    first, second, old_client, new_client = cluster.callers
    job = second("(await hub.enqueue('note', {'text': 'exported'}, run_in=3600)).id")
    for exporter, version in ((old_client, CURRENT), (new_client, PREVIOUS)):
        file = str(tmp_path / f"for-{version}.jsonl")
        exporter(f"hub.export_jobs({file!r})")
        first(f"hub.import_jobs({file!r})")
        assert first("list(await hub.all_jobs('note', text='exported'))") == [job]
        (tmp_path / version).mkdir()
        with Deployment(tmp_path / version, APPLICATION) as empty:
            node = empty.start(version, "first")
            node(f"hub.import_jobs({file!r})")
            assert node("list(await hub.all_jobs('note', text='exported'))") == [job]


@pytest.mark.parametrize("ending", [Program.stop, Program.kill])
@pytest.mark.parametrize("order", ["old owner", pytest.param("new owner", marks=pytest.mark.release)])
def test_other_release_continues_the_work_of_the_owner(tmp_path: Path, order: str, ending: Callable[..., None]) -> None:
    count = 3_000  # too many jobs for one step of a handoff
    with Deployment(tmp_path, APPLICATION) as deployment:
        first, second = start_nodes(deployment, order)
        first("[await create_plans(), await hub.pause_plan('paused')]")
        before = first("plans()")
        first("hub.pause('note')")
        first("hub.plan('often', 'note', frequency='20ms', times=3)")
        flow = first("start_flow('echo_second', 'echo_second')")
        first(f"len(await hub.enqueue_many('note', [{{'text': f'job {{n}}'}} for n in range({count})]))")
        unique, together = first("enqueue_unique(1)"), first("enqueue_together('own')")
        durable = first("(await hub.enqueue('resumed', {'first': 1})).id")
        first.wait_until(f"is_suspended({durable!r})")
        first.wait_until("is_settled()")
        ending(first)
        second.wait_until("hub.is_owner")
        second("hub.resume('note')")
        assert second(f"hub.result({flow!r})") == ["flow a", "flow b"]
        second.wait_until(f"len(runs('job')) >= {count} and len(runs('often')) >= 3 and not await hub.all_jobs('note')")
        assert sorted(second("runs('job')")) == sorted(f"job {number}" for number in range(count))
        assert len(second("runs('often')")) == 3
        assert second("plans()") == before
        assert second("enqueue_unique(1)") == unique
        assert second("enqueue_together('own')") == together
        assert sorted(second("runs('own')")) == sorted(together[:20])
        second(f"approval.send({durable!r}, 2, hub=hub)")
        assert second(f"[await hub.result({durable!r}), runs('step')]") == [[2, 4], ["step 1", "step 2"]]
    assert "Traceback" not in deployment.log.read_text()


@pytest.mark.release
def test_previous_release_refuses_the_journal_and_leaves_it_whole(tmp_path: Path) -> None:
    with Deployment(tmp_path, APPLICATION) as deployment:
        new = deployment.start(CURRENT, "first")
        job = new("(await hub.enqueue('note', {'text': 'kept'}, run_in=3600)).id")
        new.stop()
        with pytest.raises(AssertionError, match="DataDirInvalid"):
            deployment.start(PREVIOUS, "first/0")
        new = deployment.start(CURRENT, "first")
        assert new(f"[await hub.wake({job!r}), await hub.result({job!r})]") == [True, "kept"]
