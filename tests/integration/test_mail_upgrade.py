"""Waiting parents and unread messages of the previous release continue, however they reach the current code."""

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, Program

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, sys, time
from pathlib import Path
import zhero

NAME = sys.argv[1]
Path("runs").touch()
go, items = zhero.Message("go", str), zhero.Message("items", int, queued=True)

def runs():
    return sorted(Path("runs").read_text().split())

def record(text):
    with open("runs", "a") as file:
        print(text, file=file)
    return text

@zhero.task
async def quick(text: str) -> str:
    return record(text)

@zhero.task
async def paused(text: str) -> str:
    return record(text)

@zhero.task
async def parent(name: str):
    first = await quick.invoke(f"{name}1")
    return [first, *await asyncio.gather(quick.invoke(f"{name}2"), paused.invoke(f"{name}3"))]

@zhero.task
async def reader(count: int):
    return [await items.receive(), await go.receive(), *[await items.receive() for _ in range(count)]]

@zhero.task
async def looper(seen: list):
    if len(seen) == 2:
        try:
            return [*seen, await go.receive()]
        except zhero.TaskInvalid:
            return [*seen, "was read"]
    item = await items.receive()
    if not seen:
        record(await go.receive())
        if not Path("continue").exists():
            raise zhero.Snooze(run_in=0.2)
    raise zhero.Continue(seen=[*seen, item])

async def start(task, name, *arguments, **options):
    await task.on(hub).options(id=name, **options).enqueue(*arguments)

async def send(job, *numbers):
    return [await items.send(job, number, hub=hub) for number in numbers]

async def is_suspended(*jobs):
    return all([(await hub.job(job)).is_suspended for job in jobs])

async def is_settled(count):
    status = await hub.status()
    return [len(member.tasks) > 1 for member in status.members] == [True] * count and not status.degraded

if NAME == "node" and not zhero.__version__.startswith("0.5"):  # The first calls arrive before the conversion.
    from zhero._core.calls.courier import Courier
    may_work, start_at = Courier._may_work, time.monotonic() + 1
    Courier._may_work = lambda self: may_work(self) and time.monotonic() > start_at

if NAME == "client":
    hub = zhero.Client("mail")
else:
    tasks = [quick, paused, parent, reader, *[looper] * (NAME == "first")]
    hub = zhero.Node(tasks, cluster="mail", name=NAME, data_dir=NAME)
"""


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment
    assert "Traceback" not in deployment.log.read_text()


def start_waiting_jobs(old):
    old("hub.pause('paused')")
    old("[await start(parent, name, name) for name in ('kept', 'gone')]")
    old("[await start(reader, 'half', 4), await start(reader, 'late', 1, run_in=3600)]")
    old("[await send('half', 1, 2, 3), await items.send('half', 4, key='once', hub=hub)]")
    old("[await send('late', 8, 9), await go.send('late', 'early', hub=hub)]")
    old.wait_until("len(runs()) == 4 and len(await hub.all_jobs('paused')) == 2 and not await hub.all_jobs('quick')")
    old.wait_until("await is_suspended('kept', 'gone') and len((await hub.job('half')).steps) == 2")
    old.wait_until("is_suspended('half')")


def finish_waiting_jobs(new, sent=(5,)):
    assert new("items.send('half', 4, key='once', hub=hub)") is False
    new(f"[await send('half', *{sent}), await go.send('half', 'on', hub=hub), await hub.wake('late')]")
    assert new("hub.result('half', timeout=30)") == [1, "on", 2, 3, 4, 5]
    assert new("hub.result('late', timeout=30)") == [8, "early", 9]
    new("hub.cancel('gone')")
    new.wait_until("len(await hub.all_jobs('paused')) == 1")
    new("hub.resume('paused')")
    assert new("hub.result('kept', timeout=30)") == ["kept1", "kept2", "kept3"]
    new.wait_until("not await hub.all_jobs() and not await hub.all_jobs('zhero.message')")
    assert new("[runs(), list(await hub.failed_jobs())]") == [["gone1", "gone2", "kept1", "kept2", "kept3"], []]


@pytest.mark.parametrize("ending", [pytest.param(Program.stop, marks=pytest.mark.release), Program.kill])
def test_journal_continues(deployment, ending):
    old = deployment.start(PREVIOUS, "node")
    start_waiting_jobs(old)
    ending(old)
    deployment.start(CURRENT, "node").kill()
    finish_waiting_jobs(deployment.start(CURRENT, "node"))


@pytest.mark.release
def test_export_continues(deployment):
    old = deployment.start(PREVIOUS, "old")
    start_waiting_jobs(old)
    old("hub.export_jobs('old.jsonl')")
    old.kill()
    new = deployment.start(CURRENT, "new")
    new("hub.import_jobs('old.jsonl')")
    new.wait_until("not await hub.all_jobs('zhero.message')")
    new("hub.export_jobs('new.jsonl')")
    new.kill()
    newer = deployment.start(CURRENT, "newer")
    newer("hub.import_jobs('new.jsonl')")
    finish_waiting_jobs(newer)


@pytest.mark.parametrize("sender", [PREVIOUS, pytest.param(CURRENT, marks=pytest.mark.release)])
@pytest.mark.parametrize("ending", [Program.stop, pytest.param(Program.kill, marks=pytest.mark.release)])
def test_cluster_is_upgraded_node_by_node(deployment, ending, sender):
    first, second = deployment.start(PREVIOUS, "first"), deployment.start(PREVIOUS, "second")
    first.wait_until("is_settled(2)")
    start_waiting_jobs(first)
    client = deployment.start(sender, "client")
    ending(first)
    first = deployment.start(CURRENT, "first")
    first.wait_until("is_settled(2)")
    assert client("send('half', 5)") == [True]
    ending(second)
    deployment.start(CURRENT, "second")
    first.wait_until("is_settled(2)")
    finish_waiting_jobs(first, sent=())


@pytest.mark.release
def test_messages_stay_read_if_their_job_continues_before_they_are_converted(deployment, tmp_path):
    first, second = deployment.start(PREVIOUS, "first"), deployment.start(PREVIOUS, "second")
    first.wait_until("is_settled(2)")
    first("[await start(looper, 'loop', []), await send('loop', 1, 2), await go.send('loop', 'on', hub=hub)]")
    first.wait_until("'on' in runs()")
    first.stop()
    (tmp_path / "continue").touch()
    first = deployment.start(CURRENT, "first")
    first.wait_until("(await hub.job('loop')).params == {'seen': [1]}")
    second.stop()
    assert first("hub.result('loop', timeout=30)") == [1, 2, "was read"]


@pytest.mark.release
def test_client_of_the_previous_release_sends_to_a_new_cluster(deployment):
    new, client = deployment.start(CURRENT, "node"), deployment.start(PREVIOUS, "client")
    client("[await start(reader, 'job', 2), await send('job', 1)]")
    client("[await items.send('job', 2, key='once', hub=hub) for _ in range(2)]")
    client("[await send('job', 3), await go.send('job', 'on', hub=hub)]")
    assert new("hub.result('job', timeout=30)") == [1, "on", 2, 3]


@pytest.mark.release
def test_cluster_with_a_mailbox_refuses_the_previous_release(deployment):
    new = deployment.start(CURRENT, "new")
    new("[await start(reader, 'job', 0), await send('job', 1)]")
    deployment.start(PREVIOUS, "old")
    new.wait_until("'which would lose the messages' in Path('log').read_text()")
    assert new("len(hub.members())") == 1
    assert new("[await go.send('job', 'on', hub=hub), await hub.result('job', timeout=30)]") == [True, [1, "on"]]
