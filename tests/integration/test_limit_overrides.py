"""Overrides of limits through a node, a client, the command line and the dashboard's API."""

from __future__ import annotations

import asyncio
import json
import logging
import threading
from collections import Counter
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import pytest

import zhero
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._api.hosting.default import producer_of
from zhero._cli.main import main
from zhero._dashboard.messages import Request
from zhero._dashboard.site import Dashboard
from zhero.testing import TestNode, override_node

pytestmark = pytest.mark.anyio

CLUSTER = "overrides-test"
CUSTOMERS = zhero.Limit("customers", running=1)
STRIPE = zhero.Limit("stripe", rate="1/h")
running = Counter[object]()
gates: dict[object, asyncio.Semaphore] = {}


async def hold(key: object) -> None:
    running[key] += 1
    try:
        await gates.setdefault(key, asyncio.Semaphore(0)).acquire()
    finally:
        running[key] -= 1


@zhero.task
async def sync(customer: Annotated[int | None, CUSTOMERS]) -> None:
    await hold(customer)


@zhero.task(limits=[STRIPE])
async def charge() -> None: ...


@zhero.task
async def send_email() -> None: ...


@zhero.task(sensitive=["token"])
async def log_in(token: Annotated[str, zhero.Limit(running=1)]) -> None: ...


@zhero.task(in_order=True, limits=[zhero.Limit("gpu", running=1, per="host")])
async def ordered() -> None: ...


@zhero.task(scope="all")
async def everywhere() -> None: ...


TASKS = [sync, charge, send_email, log_in, ordered, everywhere]


@pytest.fixture
async def node() -> AsyncIterator[zhero.Node]:
    running.clear()
    gates.clear()
    settings = {"cluster": CLUSTER, "profile": "fast", "data_dir": "none", "workers": 16, "drain_timeout": 0}
    async with zhero.Node(TASKS, **settings) as node:
        yield node


async def limit(hub: zhero.Hub, name: str) -> zhero.LimitView:
    return next(view for view in (await hub.status()).limits if view.name == name)


async def settles(node: zhero.Node, expected: dict[object, int], waiting: int) -> None:
    """Wait until exactly the expected jobs run, and the limit blocks all others."""

    async def has_settled() -> bool:
        return +running == expected and (await limit(node, "customers")).waiting == waiting

    await until(has_settled)


async def test_override_of_one_key_applies_to_its_waiting_jobs(node: zhero.Node) -> None:
    await sync.enqueue_many([{"customer": customer} for customer in (7, 8, None)] * 4)
    await settles(node, {7: 1, 8: 1, None: 1}, 9)
    assert await node.set_limit(CUSTOMERS, key=7, running=3) == []
    await settles(node, {7: 3, 8: 1, None: 1}, 7)
    await node.set_limit(sync, key=None, running=4)
    await node.set_limit("customers", running=2)
    await settles(node, {7: 3, 8: 2, None: 4}, 3)

    view = await limit(node, "customers")
    assert (view.max_running, view.declared, view.key_overrides) == (2, zhero.LimitValues(1), 2)
    assert view.override.values == zhero.LimitValues(2)
    (override,) = await node.limit_overrides("sync", key=7)
    assert (override.name, override.has_key, override.key, override.until) == ("customers", True, 7, None)
    assert (override.declared, override.effective) == (zhero.LimitValues(1), zhero.LimitValues(3))
    assert (override.running, override.waiting) == (3, 1)
    assert len(await node.limit_overrides(sync)) == len(await node.limit_overrides()) == 3
    waiting = (await node.all_jobs(stage="waiting")).values()
    assert {job.params["customer"]: str(job.reason) for job in waiting} == {
        7: "the limit customers is reached: 3 at once for each customer",
        8: "the limit customers is reached: 2 at once for each customer",
    }


async def test_lowering_stops_no_running_job(node: zhero.Node) -> None:
    await node.set_limit("customers", key=7, running=3)
    jobs = await sync.enqueue_many([{"customer": 7}] * 4)
    await settles(node, {7: 3}, 1)
    assert await node.reset_limit("customers", key=7)
    assert not await node.reset_limit("customers", key=7)
    for job, left, waiting in zip(jobs, (2, 1, 1), (1, 1, 0), strict=False):
        gates[7].release()
        await job.result(PATIENCE_S)
        await settles(node, {7: left}, waiting)


async def test_override_expires_with_the_clock_of_a_test_node() -> None:
    async with TestNode([charge]) as node:
        await charge.enqueue_many([{}] * 30)
        assert len(await node.advance()) == 1
        await node.set_limit("stripe", rate="1/min", until="10min")
        assert len(await node.advance("9min")) == 8  # zhero stays 3% below the rate
        assert len(await node.advance("55min")) == 1
        assert await node.limit_overrides() == []
        assert (await limit(node, "stripe")).rate == "1/h"
        assert len(await node.advance("1h")) == 1


async def test_task_has_a_limit_only_while_it_is_overridden() -> None:
    async with TestNode([send_email]) as node:
        await node.pause(send_email)
        await send_email.enqueue_many([{}] * 5)
        await node.set_limit(send_email, rate="1/h", until=datetime.now(UTC) + timedelta(minutes=90))
        await node.resume(send_email)
        assert len(await node.advance("80min")) == 2
        assert (await limit(node, "send_email()")).declared == zhero.LimitValues()
        assert len(await node.advance("11min")) == 3
        assert (await node.status()).limits == ()


async def test_setting_max_running_can_be_overridden() -> None:
    async with zhero.Node([send_email], cluster=CLUSTER, data_dir="none", max_running=4) as node:
        await node.set_limit("all tasks ()", running=2)
        assert (await limit(node, "all tasks ()")).max_running == 2
        assert await node.reset_limit("all tasks ()")


@pytest.mark.parametrize(
    "target", variants(["stripe", "charge", charge], in_ci=["stripe"]), ids=["limit", "name", "task"]
)
def test_test_node_finds_the_limit_in_the_application(target: Any) -> None:
    application = zhero.Node([charge], cluster=CLUSTER)
    with override_node() as node:
        assert node.set_limit_sync(target, running=2) == []
        assert [item.values.max_running for item in application.limit_overrides_sync(target)] == [2]
        assert node.reset_limit_sync(target)


REFUSALS: list[tuple[Any, dict[str, Any], str]] = [
    ("custmers", {"running": 2}, "did you mean 'customers'?"),
    ("send_mail", {"running": 2}, "did you mean 'send_email'?"),
    ("customers", {"key": "acme", "running": 2}, "expected int or None, but got"),
    ("stripe", {"key": 7, "running": 2}, "has no keys"),
    ("send_email", {"key": 7, "running": 2}, "has no per-key limit"),
    ("log_in", {"key": "x" * 1_000, "running": 2}, "key"),
    ("stripe", {}, "give `running`, `rate` or `burst`"),
    ("stripe", {"running": 0}, "pause their task"),
    ("stripe", {"rate": 10}, "write '10/s'"),
    ("stripe", {"running": 2, "until": datetime(2020, 1, 1, tzinfo=UTC)}, "has already passed"),
    ("customers", {"burst": 5}, "rate"),
    ("ordered", {"running": 2}, "order"),
    ("gpu", {"rate": "1/s"}, "per host"),
    ("everywhere", {"running": 2}, "broadcast"),
    (zhero.Limit(running=1), {"running": 2}, "has no name"),
    (None, {"running": 2}, "is not a limit"),
]


async def test_node_and_client_refuse_an_invalid_override(node: zhero.Node) -> None:
    async with zhero.Client(CLUSTER) as client:
        for hub in (node, client):
            for name, arguments, message in REFUSALS:
                with pytest.raises(zhero.ParamsInvalid) as raised:
                    await hub.set_limit(name, **arguments)
                assert message in str(raised.value)
            for call in (hub.reset_limit, hub.limit_overrides):
                with pytest.raises(zhero.ParamsInvalid, match="did you mean 'stripe'"):
                    await call("strip")
    assert await node.limit_overrides() == []


async def test_member_without_the_task_and_a_producer_can_set_a_key(node: zhero.Node) -> None:
    async with zhero.Node([], cluster=CLUSTER, profile="fast", data_dir="none", drain_timeout=0) as other:
        await until(lambda: len(other.members()) == len(node.members()) == 2)
        await other.set_limit("sync", key=7, running=2)
    producer = producer_of(node)
    await asyncio.to_thread(producer.set_limit_sync, "customers", key=8, running=2)
    assert [item.key for item in await node.limit_overrides("customers")] == [7, 8]


async def test_override_stays_removable_after_a_deploy(node: zhero.Node) -> None:
    @zhero.task(name="sync")
    async def changed(customer: Annotated[str, CUSTOMERS]) -> None: ...

    await node.set_limit("customers", key=7, running=2)
    await node.set_limit("stripe", running=2)
    await node.set_limit("log_in", key="a", running=2)
    node.set_tasks([changed, zhero.task(name="log_in")(hold)])
    (orphan,) = await node.limit_overrides("log_in(token)")
    assert (orphan.declared, orphan.effective) == (None, None)
    assert await node.reset_limit("log_in(token)", key="a")
    assert await node.reset_limit("stripe")
    assert await node.reset_limit("customers", key=7)


async def test_command_line_sets_lists_and_resets(node: zhero.Node, capsys: pytest.CaptureFixture[str]) -> None:
    async def zhero_limits(*arguments: str, code: int = 0) -> str:
        assert await asyncio.to_thread(main, ["limits", *arguments, "--cluster", CLUSTER]) == code
        return " ".join("".join(capsys.readouterr()).split())

    assert "OVERRIDE" not in await zhero_limits()
    await zhero_limits("sync", "--key", "7", "--running", "2", "--for", "1h")
    await zhero_limits("stripe", "--rate", "10/s", "--burst", "5")
    await zhero_limits("log_in", "--key", "4711", "--running", "3")
    await sync.enqueue_many([{"customer": 7}] * 3)
    await settles(node, {7: 2}, 1)

    table = await zhero_limits()
    assert "stripe 10/s, burst 5 1/h 10/s, burst 5 until reset" in table
    assert "customers 1 at once, for each customer 1 at once 1 key 2 1" in table
    assert "to see 2 further overrides, add --overrides" in table
    assert "stripe" not in await zhero_limits("sync")
    table = await zhero_limits("--overrides")
    assert "customers 7 2 at once 1 at once 2 at once" in table
    assert "log_in(token) (hidden) 3 at once" in table
    assert "4711" not in table + await zhero_limits("--overrides", "--json")
    (listed,) = json.loads(await zhero_limits("customers", "--key", "7", "--json"))
    assert (listed["key"], listed["running"], listed["waiting"], bool(listed["until"])) == (7, 2, 1, True)
    (listed,) = json.loads(await zhero_limits("stripe", "--json"))
    assert (listed["rate"], listed["declared"]["rate"], listed["override"]["values"]["burst"]) == ("10/s", "1/h", 5)

    assert "expected int or None" in await zhero_limits("customers", "--key", "acme", "--running", "2", code=2)
    assert "did you mean 'stripe'" in await zhero_limits("strip", code=2)
    assert "--for needs" in await zhero_limits("stripe", "--for", "1h", code=2)
    assert "NAME" in await zhero_limits("--reset", code=2)
    assert "nothing was reset" in await zhero_limits("customers", "--reset", code=1)
    await zhero_limits("customers", "--key", "7", "--reset")
    assert await node.reset_limit(log_in, key="4711")  # The annotation has made the key a string.
    assert [item.name for item in await node.limit_overrides()] == ["stripe"]


async def test_dashboard_api_changes_limits_and_hides_sensitive_keys(
    node: zhero.Node, caplog: pytest.LogCaptureFixture
) -> None:
    async def post(action: str, status: int = 200, read_only: bool = False, **payload: Any) -> Any:
        request = Request(
            "POST", f"/api/{action}", {}, {"content-type": "application/json"}, json.dumps(payload).encode()
        )
        response = await Dashboard(node, lambda _: "ann", read_only=read_only).handle(request)
        assert response.status == status, response.body
        return json.loads(response.body).get("done")

    async def listing(**query: str) -> Any:
        return json.loads((await Dashboard(node, lambda _: "ann").handle(Request("GET", "/api/overrides", query))).body)

    caplog.set_level(logging.DEBUG, "zhero")
    await post("set-limit", 403, read_only=True, name="customers", running=2)
    await post("set-limit", 400, name="customers", keys="7", running=2)
    await post("set-limit", 400, name="customers", key=7, running=2)
    await post("set-limit", 400, name="customers", key_id="c1", running=2)
    await post("set-limit", 400, name="customers", running="2")
    assert (await listing())["total"] == 0
    await post("set-limit", name="customers", key=str(2**60), running=2, minutes=5)
    await post("set-limit", name="log_in", key="hunter2", running=2)
    large, hidden = (await listing())["overrides"]
    assert (large["key"], hidden["key"], hidden["key_id"]) == (str(2**60), "(hidden)", None)
    assert "expected int" in (await listing(name="customers", key="acme"))["problem"]
    await post("reset-limit", 403, read_only=True, name="customers", key_id=large["key_id"])
    assert await post("reset-limit", name="customers", key_id=large["key_id"])
    assert await post("reset-limit", name="log_in(token)", key="hunter2")
    assert "action=set-limit" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.anyio
async def test_thread_that_has_timed_out_keeps_the_permit_of_an_added_limit():
    started, release = [], threading.Event()

    @zhero.task(timeout=0.01)
    def stuck(number: int) -> None:
        started.append(number)
        release.wait(PATIENCE_S)

    async with zhero.Node([stuck], durability="memory") as node:
        await node.set_limit(stuck, running=1)
        await stuck.enqueue_many([{"number": 1}, {"number": 2}])

        async def overdue_threads():
            return (await node.status()).overdue_threads

        (thread, *others) = await until(overdue_threads)
        release.set()
    assert (thread.is_blocking, others) == (True, [])
