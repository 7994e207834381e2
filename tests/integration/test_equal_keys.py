"""Stored keys of limits, overrides, pauses and unique jobs match their jobs across an upgrade and a deploy."""

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment, by_tier

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, sys, zhero
from datetime import timedelta
from decimal import Decimal
from typing import Annotated

name = sys.argv[1]
Account = str if name == "retyped" else int
started = []

@zhero.task(unique=True)
async def pay(amount: Decimal, account: int): ...

@zhero.task(unique=zhero.Unique(per=timedelta(hours=1)))
async def greet(account: int):
    started.append("greet")

@zhero.task
async def call(account: Annotated[int, zhero.Limit(rate="1/h")]):
    started.append("call")

@zhero.task
async def mail(amount: Decimal):
    started.append("mail")

if name == "renamed":
    @zhero.task
    async def sync(customer: Annotated[int, zhero.Limit(running=1)]): ...
else:
    @zhero.task
    async def sync(account: Annotated[Account, zhero.Limit(running=1)]):
        await asyncio.sleep(3_600)

@zhero.task
async def bill(amount: Annotated[Decimal, zhero.Limit(running=1)]):
    await asyncio.sleep(3_600)

tasks = [pay, greet, call, mail, sync, bill]
hub = zhero.Node(tasks, name=name, data_dir="b" if name == "second" else "a", workers=16, drain_timeout=0.1)

async def store():
    await pay.options(run_in=3_600).enqueue(Decimal("9.50"), "7")
    await (await greet.enqueue("7")).result()
    await (await call.enqueue("7")).result()
    await hub.pause("mail", {"amount": Decimal("9.50")})

async def reasons(task):
    return sorted(job.reason.kind if job.reason else job.stage for job in (await hub.all_jobs(task)).values())

async def keys():
    return [item.key for item in await hub.limit_overrides()]
"""


@pytest.fixture
def deployment(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        yield deployment
    assert "Traceback" not in deployment.log.read_text()


@pytest.mark.parametrize("release", by_tier("0.2.0", "0.3.0", "0.4.0", "0.5.0"))
def test_stored_keys_match_after_an_upgrade(deployment, release):
    old = deployment.start(release, "first")
    old("store()")
    old.stop()
    new = deployment.start(CURRENT, "first")
    assert new("(await pay.options(run_in=3_600).enqueue(Decimal('9.5'), 7)).existed")
    assert new("(await greet.enqueue('7')).existed")
    new("[await call.enqueue('7'), await mail.enqueue(Decimal('9.5'))]")
    new.wait_until("await reasons('call') == ['limit'] and await reasons('mail') == ['paused']")
    assert new("started") == []
    assert new("hub.resume('mail', {'amount': '9.500'})")
    new.wait_until("started == ['mail']")


@pytest.mark.release
def test_override_applies_during_and_after_a_rolling_upgrade(deployment):
    old, new = deployment.start(PREVIOUS, "first"), deployment.start(CURRENT, "second")
    new.wait_until("len(hub.members()) == 2")
    new("hub.set_limit('bill', key=Decimal('9.50'), running=2)")
    new("bill.enqueue_many([{'amount': Decimal('9.50')}] * 3)")
    new.wait_until("await reasons('bill') == ['limit', 'running', 'running']")
    old.stop()
    new("bill.enqueue(Decimal('9.500'))")
    new.wait_until("await reasons('bill') == ['limit', 'limit', 'running', 'running']")
    assert new("keys()") == ["Decimal('9.5')"]
    assert new("hub.reset_limit('bill', key=Decimal('9.5000'))")
    assert new("keys()") == []


@pytest.mark.release
def test_override_follows_a_new_type_and_is_reported_without_its_limit(deployment):
    node = deployment.start(CURRENT, "first")
    node("hub.set_limit('sync', key=7, running=2)")
    node.stop()
    node = deployment.start(CURRENT, "retyped")
    node("sync.enqueue_many([{'account': '7'}, {'account': 7}, {'account': '7'}])")
    node.wait_until("await reasons('sync') == ['limit', 'running', 'running']")
    assert (node("keys()"), node("hub.problems()")) == (["7"], [])
    node("hub.pause('sync')")
    node("[await hub.cancel(job) for job in await hub.all_jobs('sync')]")
    node.wait_until("not await hub.all_jobs('sync')")
    node.stop()
    node = deployment.start(CURRENT, "renamed")
    assert ["orphaned_override", "sync(account)"] in node("[(it.kind, it.subject) for it in await hub.problems()]")
    assert node("hub.reset_limit('sync(account)', key='7')")
    assert "orphaned_override" not in node("[it.kind for it in await hub.problems()]")
