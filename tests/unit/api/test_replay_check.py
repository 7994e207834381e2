"""Tests of `zhero.testing.check_replay` and `zhero check-replay`."""

import asyncio
import subprocess
import sys
import threading
from dataclasses import dataclass, replace
from functools import partial

import pytest

import zhero
from tests.support.released import Deployment, by_tier
from tests.support.steps import DAY, job_task, recording_step
from zhero._api.exports.contents import no_progress
from zhero._api.exports.file_format import read_export, write_export
from zhero._api.node.node import Node
from zhero._cli.main import main
from zhero._model.codec.step_record import EntryOutcome, pack_append, pack_entry, read_entries
from zhero._model.schema.values import OLD_STEP_RECORD_PREFIX, STEP_RECORD_PREFIX
from zhero._system.errors import ExportInvalid, ParamsInvalid
from zhero.testing import ReplayFailure, TestNode, check_replay

pytestmark = pytest.mark.anyio

approval = zhero.Message("approval", bool)


@dataclass
class Order:
    number: int


@pytest.fixture
def file(tmp_path):
    return tmp_path / "jobs.jsonl"


async def export(file, task, *others, after=0, **params):
    """Export a job of `task` after it has run as far as it can, and return its id."""
    async with TestNode([task, *others]) as node:
        job = await node.enqueue(task.name, params)
        await node.advance(after)
        await node.export_jobs(file)
    return job.id


def edit_records(file, change):
    contents = read_export(file, no_progress)
    contents.jobs = {job: item._replace(record=change(item.record)) for job, item in contents.jobs.items()}
    write_export(file, contents, no_progress)


def as_old_record(record):
    return replace(record, checkpoint=OLD_STEP_RECORD_PREFIX + record.checkpoint.removeprefix(STEP_RECORD_PREFIX))


def kinds(failures):
    return [failure.error.partition(":")[0] for failure in failures]


def program(calls, shape, first):
    """Return a task that calls the step `first`, waits, and calls another step."""
    begin, end = recording_step(calls, first), recording_step(calls, "end")

    @zhero.task(name="child")
    async def child():
        await recording_step(calls)("child")
        await zhero.sleep(DAY)

    async def branch(name):
        await begin(name)
        await {"message": approval.receive, "child": child.invoke}.get(shape, lambda: zhero.sleep(DAY))()
        await end(name)

    def plain():
        zhero.step(name=first)(lambda: calls.append(first))()
        zhero.sleep_sync(DAY)
        zhero.step(name="end")(lambda: calls.append("end"))()

    if shape == "plain":
        return [zhero.task(name="job")(plain)]
    return [job_task(lambda: asyncio.gather(*map(branch, "ab")) if shape == "parallel" else branch("a")), child]


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["coroutine", "plain", "parallel", "message", "child"])
async def test_only_changed_code_is_listed_and_no_step_runs(file, shape):
    job_id = await export(file, *program([], shape, "parse"))
    calls, before = [], file.read_bytes()
    unchanged = program(calls, shape, "parse")
    assert check_replay(file, unchanged) == []
    (failure,) = check_replay(str(file), program(calls, shape, "reserve"))
    assert (failure.job_id, failure.task) == (job_id, "job")
    assert failure.error.startswith("StepChanged: the code has reached")
    assert not calls
    assert file.read_bytes() == before


def waiting(before=None, **options):
    async def run():
        if before is not None:
            await before()
        await zhero.sleep(DAY)

    return job_task(run, **options)


async def test_change_under_patched_is_not_listed(file):
    await export(file, waiting())
    calls = []

    async def reserve():
        if zhero.patched("reserve"):
            await recording_step(calls)("reserve")

    assert not check_replay(file, [waiting(reserve)])
    assert not calls


async def test_removed_wait_is_listed(file):
    async def both():
        await zhero.sleep(1, name="first")
        await zhero.sleep(DAY, name="second")

    await export(file, job_task(both), after=2)
    assert kinds(check_replay(file, [job_task(lambda: zhero.sleep(DAY, name="second"))])) == ["StepChanged"]


async def test_result_that_does_not_fit_its_annotation_is_listed(file):
    async def text() -> str:
        return "a"

    async def order() -> Order:
        raise AssertionError

    await export(file, waiting(zhero.step(name="read")(text)))
    (failure,) = check_replay(file, [waiting(zhero.step(name="read")(order))])
    assert "does not fit its annotation" in failure.error


async def test_foreign_timer_is_listed(file):
    await export(file, job_task(lambda: asyncio.gather(zhero.sleep(DAY))))

    async def timed():
        await asyncio.wait([branch := asyncio.ensure_future(zhero.sleep(DAY))], timeout=5)
        await branch

    (failure,) = check_replay(file, [job_task(timed)])
    assert "the timeout of `asyncio.wait`" in failure.error


async def test_job_without_record_is_checked_but_does_not_run(file):
    calls = []

    def old(count: list[int]):
        calls.append(count)

    def other_name(amount: int): ...

    def other_type(count: Order): ...

    async with TestNode([zhero.task(name="job")(old)], workers=0) as node:
        job = await node.enqueue("job", {"count": [1]})
        await node.export_jobs(file)
    assert not check_replay(file, [zhero.task(name="job")(old)])
    assert not check_replay(file, [zhero.task(name="new", renamed_from="job")(old)])
    assert kinds(check_replay(file, [])) == ["TaskNotFound"]
    assert kinds(check_replay(file, [zhero.task(name="job")(other_type)])) == ["ParamsInvalid"]
    assert check_replay(file, [zhero.task(name="job")(other_name)]) == [
        ReplayFailure(job.id, "job", "ParamsInvalid: task job: unexpected argument 'count'; did you mean 'amount'?")
    ]
    assert not calls


async def test_waiting_workflow_step_is_not_listed(file):
    @zhero.task
    async def first() -> int:
        await zhero.sleep(DAY)
        return 1

    @zhero.task
    async def second(value: int) -> None: ...

    async with TestNode([first, second]) as node:
        flow = zhero.Flow("both")
        flow.add(second, flow.add(first))
        await flow.enqueue()
        await node.advance()
        await node.export_jobs(file)
    assert not check_replay(file, [first, second])
    assert kinds(check_replay(file, [first])) == ["TaskNotFound"]


async def test_error_is_redacted_and_starts_no_other_job(file):
    calls = []

    async def old(token: str):
        await zhero.sleep(DAY)

    async def new(token: str):
        calls.append("job")
        raise ValueError(f"bad {token}")

    @zhero.task
    async def notify():
        calls.append("notify")

    @zhero.task(frequency="1s", run_on_start=True)
    async def tick():
        calls.append("tick")

    await export(file, zhero.task(name="job", sensitive=["token"])(old), token="hunter2-hunter2")
    (failure,) = check_replay(file, [zhero.task(name="job", retries=3, on_failure=notify)(new), tick])
    assert failure.error.startswith("ValueError: bad ")
    assert "hunter2" not in failure.error
    assert calls == ["job"]


async def test_enqueue_of_an_old_record_reaches_no_node_of_the_application(file):
    await export(file, waiting())
    edit_records(file, as_old_record)
    calls = []

    @zhero.task
    async def other():
        calls.append("other")

    async def enqueue():
        await other.enqueue()
        await node.enqueue(other)
        calls.append("enqueued")

    async with Node([waiting(enqueue), other], workers=0) as node:
        assert not check_replay(file, node)
        assert not await node.all_jobs()
    assert calls == ["enqueued"]


async def test_client_is_refused(file):
    async def connect():
        async with zhero.Client():
            pass

    await export(file, waiting())
    (failure,) = check_replay(file, [waiting(connect)])
    assert "does not connect to a cluster" in failure.error


async def test_replay_that_does_not_end_is_listed(file):
    await export(file, waiting())
    released = threading.Event()
    try:
        for task in (waiting(asyncio.Event().wait), zhero.task(name="job")(lambda: released.wait(30))):
            assert kinds(check_replay(file, [task], timeout=0.1)) == ["JobTimedOut"]
    finally:
        released.set()


async def test_cleanup_job_runs_no_step_of_its_finally_block(file):
    calls = []

    def version(first):
        async def run():
            await recording_step(calls, first)("first")
            try:
                await zhero.sleep(DAY)
            finally:
                await recording_step(calls, "undo")("undo")

        return job_task(run)

    async with TestNode([version("parse")]) as node:
        job = await node.enqueue("job")
        await node.advance()
        await node.pause("job")
        await job.cancel()
        assert (await node.export_jobs(file)).jobs == 1
    assert not check_replay(file, [version("parse")])
    (failure,) = check_replay(file, [version("reserve")])
    assert failure.error.startswith("StepChanged")
    assert calls == ["first"]


@pytest.mark.parametrize("has_gone_on", [False, True])
async def test_old_sleep_without_its_end_is_passed_only_if_the_job_has_gone_on(file, has_gone_on):
    calls = []

    async def run():
        await zhero.sleep(0, name="first")
        calls.append("after")
        await zhero.sleep(DAY)

    def without_ends(record):
        entries = [it for it in read_entries(record.checkpoint) if it.outcome is EntryOutcome.WAITING]
        appended, offset = pack_append(OLD_STEP_RECORD_PREFIX, map(pack_entry, entries[: 1 + has_gone_on]))
        return replace(record, checkpoint=OLD_STEP_RECORD_PREFIX[:offset] + appended)

    await export(file, job_task(run))
    edit_records(file, without_ends)
    calls.clear()
    assert not check_replay(file, [job_task(run)])
    assert calls == ["after"] * has_gone_on


async def test_bad_input_is_refused(file):
    with pytest.raises(FileNotFoundError):
        check_replay(file, [])
    await export(file, waiting())
    with pytest.raises(ParamsInvalid, match="timeout"):
        check_replay(file, [], timeout=0)
    file.write_bytes(file.read_bytes()[:-20])
    with pytest.raises(ExportInvalid):
        check_replay(file, [])
    assert main(["check-replay", str(file)]) == 1


def run_command(folder, *arguments):
    command = [sys.executable, "-m", "zhero", "check-replay", "jobs.jsonl", *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)
    assert not done.stderr
    return done.returncode, done.stdout.splitlines()


APPLICATION = """
import zhero

@zhero.step
def parse():
    with open("effects", "a") as effects:
        effects.write("x")

@zhero.task(executor="process")
def job():
    parse()
    zhero.sleep_sync(86400)

node = zhero.Node([job])
"""


@pytest.mark.release
@pytest.mark.parametrize("version", ["current", *by_tier("0.4.0", "0.5.0")])
def test_command_checks_the_export_of_a_release_in_child_processes(tmp_path, version):
    check = partial(run_command, tmp_path)
    (tmp_path / "shop.py").write_text(APPLICATION)
    with Deployment(tmp_path, "import zhero\nfrom shop import node as hub\n") as deployment:
        node = deployment.start(version, "old")
        job_id = node("(await hub.enqueue('job')).id")
        node.wait_until("[it for it in (await hub.all_jobs()).values() if it.state == 'delayed']")
        node("hub.export_jobs('jobs.jsonl')")
    assert check("shop:node") == check("shop.py") == (0, ["checked 1 job: none would fail"])
    (tmp_path / "shop.py").write_text(APPLICATION.replace("parse", "reserve"))
    code, (line, summary) = check("shop:node")
    assert (code, summary) == (1, "checked 1 job: 1 would fail")
    assert line.startswith(f"{job_id}  job  StepChanged: ")
    assert (tmp_path / "effects").read_text() == "x"


async def test_scheduled_run_keeps_its_number_and_its_time(file):
    calls = []

    @zhero.task(frequency="1h")
    async def report():
        await recording_step(calls)(f"{zhero.current().number} {zhero.current().planned_at}")
        await zhero.sleep(DAY)

    async with TestNode([report]) as node:
        await node.advance("61m")
        await node.export_jobs(file)
    assert not check_replay(file, [report])
    assert len(calls) == 1


async def test_method_that_now_needs_a_key_is_listed(file):
    class Mailer:
        @zhero.step(name="send")
        async def send(self): ...

    await export(file, waiting(Mailer().send))
    (mailer := Mailer()).lock = threading.Lock()
    (failure,) = check_replay(file, [waiting(mailer.send)])
    assert "key=" in failure.error


async def test_removed_periodic_task_is_not_listed_before_its_run_has_started(file):
    @zhero.task(frequency="1h")
    async def report(): ...

    async with TestNode([report]) as node:
        await node.advance("61m")
        await node.export_jobs(file)
    assert not check_replay(file, [])


OUTBOX_APPLICATION = """
import sqlalchemy as sa, zhero, zhero.sqlalchemy
from sqlalchemy.orm import Session

engine, metadata = sa.create_engine("sqlite:///shop.db"), sa.MetaData()
outbox = zhero.sqlalchemy.Outbox(engine, metadata)
metadata.create_all(engine)
with engine.begin() as connection:
    trigger = "BEFORE INSERT ON zhero_outbox BEGIN SELECT RAISE(ABORT, 'a row was written'); END"
    connection.execute(sa.text(f"CREATE TRIGGER IF NOT EXISTS refuse {trigger}"))

@zhero.task
def other():
    open("effects", "w").close()

@zhero.task(name="job", executor="process")
def job():
    with Session(engine) as session, session.begin():
        outbox.enqueue(session, other)
    zhero.sleep_sync(86400)
"""


@pytest.mark.release
async def test_child_process_writes_to_no_outbox(file):
    await export(file, waiting())
    edit_records(file, as_old_record)
    (file.parent / "shop.py").write_text(OUTBOX_APPLICATION)
    assert run_command(file.parent, "shop.py") == (0, ["checked 1 job: none would fail"])
    assert not (file.parent / "effects").exists()
