"""A job with every kind of call moves between the previous release and this one, and repeats no step and no sleep."""

from collections import Counter

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, by_tier

pytestmark = pytest.mark.slow

CHANNEL = """
import functools, zhero
from __main__ import record

def with_session(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await function("session", *args, **kwargs)
    return wrapper

@zhero.step
async def send(order):
    return record(f"{__name__} {order}")
"""
ALARMS = """
import contextlib, os, signal, threading, zhero

answer = zhero.Message("answer", list)

def give_up(*_):
    raise TimeoutError

@zhero.task(executor="process")
def impatient():
    signal.signal(signal.SIGALRM, give_up)
    with contextlib.suppress(TimeoutError):
        (timer := threading.Timer(2, os.kill, [os.getpid(), signal.SIGALRM])).start()
        return answer.receive_sync()
    timer.cancel()  # A replay starts the timer too, and it must not interrupt the next wait.
    return answer.receive_sync(key=0)
"""
APPLICATION = """
import asyncio, contextlib, dataclasses, sys, zhero

def record(text):
    with open("effects", "a") as file:
        print(text, file=file)
    return text

import mail, sms
from alarms import answer, impatient
from mail import with_session

IS_CHANGED = "changed" in sys.argv[1]
go = zhero.Message("go", int)

@dataclasses.dataclass(frozen=True)
class Account:
    name: str

    @zhero.step
    async def charge(self, order):
        return record(f"{self.name} {order}")

@zhero.step
@with_session
async def store(session, text=""):
    return record(text)

@zhero.step(key="text")
@with_session
async def audit(session, text=""):
    return record(text)

@zhero.step
async def load() -> tuple[set[int], set[str]]:
    return {1, 8, 17}, {*"abcdef"}

@zhero.step
async def hang(order):
    record(f"hang {order}")
    await asyncio.sleep(3600)

@zhero.task
async def everything():
    results = []
    assert [await audit("first"), await audit("second")] == ["first", "second"]
    for order in range(3):
        results += [await channel.send(order) for channel in (mail, sms)]
        results += [await Account(name).charge(order) for name in "ab"]
        results += await asyncio.gather(*[Account(name).charge(order) for name in "cd"])
        numbers, letters = await load()
        results += sorted([await store(f"item {item} {order}") for item in [*numbers, *letters]])
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(3600):
                async with asyncio.timeout(0.5) as inner:
                    await hang(order)
        await zhero.sleep(3600 if IS_CHANGED else 0.01)
        async with asyncio.timeout(3600):
            results.append(await go.receive(key=order))
    return results

@zhero.task
async def notify():
    for channel in (sms, mail) if IS_CHANGED else (mail,):
        await channel.send(7)
    await go.receive(key=0)

async def waits_for(job, key):
    return any(step.label == f"go[{key}]" for step in (await hub.job(job)).steps)

data_dir = "idle" if "idle" in sys.argv[1] else "rollback" if "rollback" in sys.argv[1] else "data"
hub = zhero.Node([everything, notify, impatient], data_dir=data_dir, **{"workers": 0} if data_dir == "idle" else {})
"""


@pytest.fixture
def deployment(tmp_path):
    for name in ("mail", "sms"):
        (tmp_path / f"{name}.py").write_text(CHANNEL)
    (tmp_path / "alarms.py").write_text(ALARMS)
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment


def effects_of(order):
    names = ["mail", "sms", *"abcd", *[f"item {item}" for item in (1, 17, 8, *"abcdef")]]
    return [f"{name} {order}" for name in names]


def roll_back(deployment, node):
    """Hand the jobs of a node to one of the previous release."""
    old = deployment.start(PREVIOUS, "rollback")
    node.wait_until("len(hub.members()) == 2")
    node.stop()
    return old


def start_with_old_member(deployment):
    """Return a node of this release, and a member of the previous one that runs no job."""
    old = deployment.start(PREVIOUS, "idle")
    new = deployment.start(CURRENT, "node")
    new.wait_until("len(hub.members()) == 2")
    return new, old


@pytest.mark.parametrize("release", [*by_tier("0.4.0"), "mixed"])
def test_job_continues_in_both_directions(deployment, release):
    node, idle = start_with_old_member(deployment) if release == "mixed" else (deployment.start(release, "node"), None)
    job = node("(await everything.enqueue()).id")
    node.wait_until(f"waits_for({job!r}, 0)")
    if idle is not None:
        idle.stop()
    node.stop()
    node = roll_back(deployment, deployment.start(CURRENT, "node"))  # possible until the job has a message
    node(f"go.send({job!r}, 0, key=0)")
    node.wait_until(f"waits_for({job!r}, 1)")
    node.stop()
    node = deployment.start(CURRENT, "rollback")
    node(f"go.send({job!r}, 1, key=1)")
    node.wait_until(f"waits_for({job!r}, 2)")
    node.stop()
    node = deployment.start(CURRENT, "changed after rollback")
    node(f"go.send({job!r}, 2, key=2)")
    assert node(f"hub.result({job!r}, timeout=30)") == [item for n in range(3) for item in [*effects_of(n), n]]
    effects = Counter((deployment.folder / "effects").read_text().splitlines())
    assert {text: count for text, count in effects.items() if count > 1} == {}


@pytest.mark.release
def test_job_that_this_release_has_begun_keeps_the_previous_release_out(deployment):
    new = deployment.start(CURRENT, "node")
    job = new("(await notify.enqueue()).id")
    new.wait_until(f"(await hub.job({job!r})).is_suspended")
    deployment.start(PREVIOUS, "rollback")
    new.wait_until("'or durable steps that 0.6.0 has stored' in open('log').read()")
    assert new("len(hub.members())") == 1


@pytest.mark.release
def test_step_with_the_name_of_a_saved_one_fails_an_old_job_instead_of_repeating_it(deployment):
    old = deployment.start("0.4.0", "node")
    job = old("(await notify.enqueue()).id")
    old.wait_until(f"(await hub.job({job!r})).is_suspended")
    old.kill()
    new = deployment.start(CURRENT, "changed")
    new(f"go.send({job!r}, 0, key=0)")
    assert "StepChanged" in new(f"asyncio.gather(hub.result({job!r}), return_exceptions=True)")[0]
    assert (deployment.folder / "effects").read_text() == "mail 7\n"


@pytest.mark.release
def test_previous_release_does_not_take_the_error_of_an_interrupted_wait_for_a_message(deployment):
    new, idle = start_with_old_member(deployment)
    job = new("(await impatient.enqueue()).id")
    new.wait_until(f"(await hub.job({job!r})).is_suspended")
    assert new(f"[step.outcome for step in (await hub.job({job!r})).steps]") == ["failed", "waiting"]
    idle.stop()
    old = roll_back(deployment, new)
    old(f"answer.send({job!r}, ['yes'])")
    old(f"answer.send({job!r}, ['yes'], key=0)")
    assert old(f"hub.result({job!r}, timeout=30)") == ["yes"]
