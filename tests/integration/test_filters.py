"""A filter matches, or the caller learns why it cannot."""

from uuid import UUID

import pytest

import zhero
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.anyio

ORDER = UUID(int=0xABC)


@zhero.task
async def send(customer: int = 0, order: UUID | None = None, code: str = "", note=None) -> None: ...


@pytest.fixture
async def node():
    async with zhero.Node([send], durability="memory", workers=1, drain_timeout=0) as node:
        yield node


@pytest.mark.parametrize(
    ("name", "value", "given"),
    [("customer", 7, "07"), ("customer", "7", "7"), ("order", ORDER, ORDER.hex), ("code", "7", 7), ("note", 7, "7")],
)
async def test_value_of_another_type_matches(name, value, given, node):
    await node.pause("send", {name: given})
    paused = await send.enqueue(**{name: value})
    await (await send.enqueue()).result(PATIENCE_S)
    assert list(await node.all_jobs()) == [paused.id]
    assert await node.resume("send", {name: given})
    await paused.result(PATIENCE_S)
    assert [job.id for job in await node.history("send", params={name: given})] == [paused.id]


@pytest.mark.parametrize(
    ("where", "message"), [({"customer": "ann"}, "parsed as int"), ({"costumer": 7}, "'customer'")]
)
async def test_argument_that_cannot_match_is_reported(where, message, node, caplog):
    with pytest.raises(zhero.ParamsInvalid, match=message):
        await node.pause("send", where)
    assert not await node.history("send", params=where)
    assert message in caplog.text


async def test_unknown_task_gets_a_suggestion(node, caplog):
    async with zhero.Client() as client:
        for hub in (node, client):
            for change in (hub.pause, hub.resume, hub.stop_task, hub.start_task):
                with pytest.raises(zhero.TaskNotFound, match="did you mean 'send'"):
                    await change("sent")
            queries = (hub.all_jobs, hub.failed_jobs, hub.failure_groups, hub.history, hub.timeline)
            for select in (*queries, hub.retry_failed, hub.discard_failed):
                caplog.clear()
                await select("send")
                assert "nothing matches" not in caplog.text
                await select("sent")
                assert "did you mean 'send'" in caplog.text
