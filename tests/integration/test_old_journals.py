"""Tests of the journals and the other stored data that real processes of each release have written.

`test_dynamic_schedules_upgrade.py` covers dynamic schedules, and `test_django_upgrade.py` covers Django jobs.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.released import COMMITS, CURRENT, Deployment, Program, by_tier, released_zhero

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, random, sys
from pathlib import Path
import zhero

NAME = sys.argv[1]
IS_OLD = NAME.startswith("old")
Path("runs").touch()

def record(text):
    with open("runs", "a") as file:
        file.write(f"{text}\\n")

def payload(number):
    return random.Random(number).randbytes(number * 1000)

def runs(prefix=""):
    return [line for line in Path("runs").read_text().splitlines() if line.startswith(prefix)]

@zhero.task(announce=False)
async def note(text=""):
    record(text)
    return text

@zhero.task(retries=0)
async def read(word):
    if word == "broken" and IS_OLD:
        raise ValueError(word)
    return object() if word == "object" and IS_OLD else word.upper()

@zhero.task
async def interrupted(number, data):
    if IS_OLD:
        record("started")
        await asyncio.Event().wait()
    return data == payload(number)

tasks = [note, read, interrupted]
if hasattr(zhero, "Flow"):  # since 0.2.0
    @zhero.task
    async def split(text):
        return text.split()

    @zhero.task(in_order=not IS_OLD)
    async def flood(number):
        record(f"flood {number}")
        await asyncio.sleep(0)
        record(f"flood {number}")

    @zhero.task(rate="1/h" if IS_OLD else "100/s")
    async def raised(): ...

    @zhero.task(rate="1/h")
    async def unchanged(): ...

    @zhero.task
    async def refused():
        raise zhero.TooMany(run_in=3600)

    async def old_sync(customer): ...
    async def new_sync(customer, is_full=False): ...
    sync = zhero.task(name="sync", unique=zhero.Unique(per=3600))(old_sync if IS_OLD else new_sync)
    tasks += [split, flood, raised, unchanged, refused, sync]

if hasattr(zhero, "step"):  # since 0.4.0
    approval = zhero.Message("approval", str)

    @zhero.step
    async def stamp(text: str) -> str:
        record(f"step {text}")
        return text.upper()

    @zhero.task
    async def durable():
        return [await stamp("before"), await stamp(await approval.receive())]

    tasks.append(durable)

if NAME.endswith("outbox"):
    import sqlalchemy, zhero.sqlalchemy
    tasks.append(zhero.sqlalchemy.Outbox(sqlalchemy.create_engine("sqlite:///shop.db"), sqlalchemy.MetaData()).task)

async def enqueue(task, params=None, **options):
    return (await hub.enqueue(task, params or {}, **options)).id

async def outcome(job):
    try:
        return await hub.result(job)
    except zhero.JobFailed as error:
        return str(error)

async def listing():
    jobs = {**await hub.all_jobs(), **await hub.failed_jobs()}
    return {id: [it.name, it.params, it.priority, it.error] for id, it in jobs.items() if it.name != "interrupted"}

async def start_flow(name, text):
    flow = zhero.Flow(name, id=name)
    flow.add(note, flow.add(note, flow.map(read, flow.add(split, text))))
    await flow.enqueue()

async def start_flows_with_an_unusable_result():
    flow = zhero.Flow("single", id="single")
    flow.add(note, flow.add(read, "object"))
    await flow.enqueue()
    flow = zhero.Flow("unused", id="unused")
    flow.add(read, "object").then(flow.add(note, "kept"))
    flow.add(note, "cleanup", run_on="ended")
    await flow.enqueue()

async def count_ready(task):
    return sum(job.state == "ready" for job in (await hub.all_jobs(task)).values())

folder = "journals/" + NAME.partition(" ")[2]
hub = zhero.Node(tasks, cluster="journals", data_dir=folder, drain_timeout=0.1 if IS_OLD else 30)
"""
WRITE_TO_OUTBOX = """
import sqlalchemy, sqlalchemy.orm, zhero, zhero.sqlalchemy

@zhero.task
async def note(text=""): ...

engine, metadata = sqlalchemy.create_engine("sqlite:///shop.db"), sqlalchemy.MetaData()
outbox = zhero.sqlalchemy.Outbox(engine, metadata)
metadata.create_all(engine)
with sqlalchemy.orm.Session(engine) as session, session.begin():
    print(outbox.enqueue(session, note, "stored"))
"""
WRITE_TO_INBOX = "import zhero; print(zhero.enqueue_sync('note', {'text': 'stored'}).id)"
SINCE_0_2, SINCE_0_3, SINCE_0_4 = (by_tier(*list(COMMITS)[index:]) for index in (1, 2, 3))

each_ending = pytest.mark.parametrize("ending", [pytest.param(Program.stop, marks=pytest.mark.release), Program.kill])
Ending = Callable[[Program], None]


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment


@each_ending
@pytest.mark.parametrize("release", COMMITS)
def test_jobs_and_failed_jobs_survive(deployment: Deployment, release: str, ending: Ending) -> None:
    old = deployment.start(release, "old node")
    old("outcome(await enqueue(note, {'text': 'finished'}))")
    dead = old("enqueue(read, {'word': 'broken'})")
    old(f"outcome({dead!r})")
    old("enqueue(note, {'text': 'delayed'}, run_in=3600, priority=7)")
    running_or_ready = old("[await enqueue(interrupted, {'number': n, 'data': payload(n)}) for n in range(99)]")
    old.wait_until("runs('started')")
    before = old("listing()")
    assert len(before) == 2
    ending(old)
    new = deployment.start(CURRENT, "new node")
    assert new(f"[await hub.result(job) for job in {running_or_ready}]") == [True] * 99
    new.wait_until("hub.is_owner")
    assert new("listing()") == before
    assert new(f"[await hub.retry({dead!r}), await hub.result({dead!r})]") == [True, "BROKEN"]
    assert new("runs('finished') + runs('delayed')") == ["finished"]


@each_ending
@pytest.mark.parametrize("release", SINCE_0_2)
def test_workflows_continue(deployment: Deployment, release: str, ending: Ending) -> None:
    old = deployment.start(release, "old node")
    old("hub.pause('note')")
    for name, text in (("running", "a b"), ("failed", "c broken"), ("mapped", "d object")):
        old(f"start_flow({name!r}, {text!r})")
    old("start_flows_with_an_unusable_result()")
    # 0.2.0 passes None on in place of an unusable result, so more of its steps become ready.
    ready_count, failed_count = (5, 1) if release == "0.2.0" else (2, 3)
    old.wait_until(f"await count_ready('note') >= {ready_count} and not await count_ready('read')")
    old.wait_until(f"len(await hub.failed_jobs('runFlow')) >= {failed_count}")
    old("enqueue(split, {'text': 'acknowledged when the earlier entries are on disk too'}, run_in=3600)")
    ending(old)
    new = deployment.start(CURRENT, "new node")
    new("hub.resume('note')")
    assert new("[await outcome('running'), await outcome('unused')]") == [["A", "B"], "kept"]
    for name, reason in (("failed", "broken"), ("mapped", "Unusable"), ("single", "Unusable")):
        assert reason in new(f"outcome({name!r})")
    assert sorted(new("runs()")) == ["['A', 'B']", "['A', 'B']", "cleanup", "kept"]
    for name, result in (("failed", ["C", "BROKEN"]), ("mapped", ["D", "OBJECT"]), ("single", "OBJECT")):
        assert new(f"[await hub.retry({name!r}), await outcome({name!r})]") == [True, result]
    assert not new("list(await hub.failed_jobs())")


@pytest.mark.release
@pytest.mark.parametrize("release", SINCE_0_2)
def test_stored_jobs_follow_the_new_limits_and_keep_their_unique_keys(deployment: Deployment, release: str) -> None:
    old = deployment.start(release, "old node")
    old("[await outcome(await enqueue(task)) for task in (raised, unchanged)]")
    raised, unchanged = old("[await enqueue(raised), await enqueue(unchanged)]")
    unique = old("[await enqueue(sync, {'customer': 7}), await enqueue(sync, {'customer': 8}, run_in=3600)]")
    old(f"outcome({unique[0]!r})")
    old("hub.pause('flood')")
    flood = old("[await enqueue(flood, {'number': number}) for number in range(10)]")
    refused = old("enqueue(refused)")
    old.wait_until(f"(await hub.job({refused!r})).state == 'delayed'")
    old.stop()
    new = deployment.start(CURRENT, "new node")
    new("hub.resume('flood')")
    new(f"[await hub.result(job) for job in {[raised, *flood]}]")
    assert new("runs('flood')") == [f"flood {number}" for number in range(10) for _ in range(2)]
    assert new("(await hub.status()).limited") == {"unchanged()": 1}
    assert {unchanged, refused} <= set(new("list(await hub.all_jobs())"))
    assert new("[await enqueue(sync, {'customer': customer}) for customer in (7, 8)]") == unique


@pytest.mark.release
@pytest.mark.parametrize("release", SINCE_0_2)
def test_journals_of_a_killed_cluster_are_exported(deployment: Deployment, release: str) -> None:
    nodes = {name: deployment.start(release, f"old {name}") for name in "ab"}
    for node in nodes.values():
        node.wait_until("len(hub.members()) == 2")
    first = nodes["a"]
    first("outcome(await enqueue(note, {'text': 'finished'}))")
    first("[await hub.pause('note'), await start_flow('words', 'x y'), await hub.plan('yearly', note, cron='@yearly')]")
    first.wait_until("await count_ready('note')")
    for name, node in nodes.items():
        node(f"enqueue(note, {{'text': 'ready {name}'}})")
        node(f"enqueue(note, {{'text': 'delayed {name}'}}, run_in=0.1)")
    for node in nodes.values():
        node.kill()

    def journals() -> dict[Path, bytes]:
        return {file: file.read_bytes() for file in (deployment.folder / "journals").rglob("*") if file.is_file()}

    before = journals()
    command = [sys.executable, "-m", "zhero", "export", "jobs.jsonl", "--data-dir", "journals", "--cluster", "journals"]
    subprocess.run(command, cwd=deployment.folder, check=True)
    assert journals() == before
    new = deployment.start(CURRENT, "new empty")
    new("hub.import_jobs('jobs.jsonl')")
    assert new("[plan.name for plan in await hub.plans()]") == ["yearly"]
    assert new("runs()") == ["finished"]
    new("hub.resume('note')")
    assert new("outcome('words')") == ["X", "Y"]
    new.wait_until("not await hub.all_jobs('note')")
    assert sorted(new("runs()")) == ["['X', 'Y']"] * 2 + ["delayed a", "delayed b", "finished", "ready a", "ready b"]


@pytest.mark.parametrize("release", SINCE_0_3)
def test_history_and_export_open(deployment: Deployment, release: str) -> None:
    old = deployment.start(release, "old node")
    finished = old("enqueue(note, {'text': 'finished'})")
    old.wait_until(f"[job.id for job in await hub.history('note')] == [{finished!r}]")
    old("enqueue(note, {'text': 'delayed'}, run_in=3600, priority=7)")
    before = old("listing()")
    old("hub.export_jobs('jobs.jsonl')")
    old.stop()
    new = deployment.start(CURRENT, "new node")
    assert new("[[job.id, job.result] for job in await hub.history(text='finished')]") == [[finished, "finished"]]
    new.stop()
    empty = deployment.start(CURRENT, "new empty")
    assert empty("[await listing(), await hub.import_jobs('jobs.jsonl'), await listing()][::2]") == [{}, before]


def run_script(deployment: Deployment, release: str, script: str, **variables: str) -> str:
    env = os.environ | released_zhero(release) | {"ZHERO_CLUSTER": "journals", **variables}
    return subprocess.check_output([sys.executable, "-c", script], cwd=deployment.folder, env=env, text=True).strip()


@pytest.mark.parametrize("release", SINCE_0_3)
def test_job_in_the_inbox_runs(deployment: Deployment, release: str) -> None:
    deployment.start(release, "old node").stop()  # Only a data directory that a node has used gets an inbox.
    job = run_script(deployment, release, WRITE_TO_INBOX, ZHERO_DATA_DIR="journals/node")
    new = deployment.start(CURRENT, "new node")
    new.wait_until("runs()")
    assert new(f"[await hub.result({job!r}), runs()]") == ["stored", ["stored"]]


@pytest.mark.parametrize("release", SINCE_0_4)
def test_job_in_the_outbox_runs(deployment: Deployment, release: str) -> None:
    job = run_script(deployment, release, WRITE_TO_OUTBOX)
    new = deployment.start(CURRENT, "new outbox")
    new.wait_until("runs()")
    assert new(f"[await hub.result({job!r}), runs()]") == ["stored", ["stored"]]


@pytest.mark.parametrize("release", SINCE_0_4)
def test_durable_job_continues_after_its_saved_steps(deployment: Deployment, release: str) -> None:
    old = deployment.start(release, "old node")
    job = old("enqueue(durable)")
    old.wait_until(f"(await hub.job({job!r})).status == 'suspended'")
    old.kill()
    new = deployment.start(CURRENT, "new node")
    new(f"approval.send({job!r}, 'after', hub=hub)")
    assert new(f"[await hub.result({job!r}), runs()]") == [["BEFORE", "AFTER"], ["step before", "step after"]]
