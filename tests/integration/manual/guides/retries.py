import asyncio
from contextlib import contextmanager
from pathlib import Path

import pytest
from accounts import deposit, engine
from imports import import_products
from myapp import OrderDeleted, database, mail, payments
from payments import charge, refund

import zhero
from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([charge, refund]) as node:
        payments.charge.side_effect = [ConnectionError, ConnectionError, None]
        job = await charge.enqueue(7)
        await node.advance("1m")
        await job.result()
        assert payments.charge.await_count == 3
        assert len({call.kwargs["idempotency_key"] for call in payments.charge.await_args_list}) == 1

        payments.charge.side_effect = OrderDeleted
        job = await charge.enqueue(8)
        with pytest.raises(zhero.JobDiscarded, match="order 8 was deleted"):
            await job.result()
        assert job.id in await node.failed_jobs()

        payments.refund.side_effect = ConnectionError("the provider is down")
        await refund.enqueue(17)
        await node.advance("1m")
        text = "Refund of order 17 failed: ConnectionError: the provider is down"
        mail.send.assert_awaited_once_with("support@example.com", text)


@contextmanager
def fail_after_first_run():
    yield
    if zhero.current().attempt == 1:
        raise ConnectionError("stands for a crash before the result is reported")


asyncio.run(main())

with engine.begin() as db:
    db.exec_driver_sql("CREATE TABLE finished_jobs (id TEXT PRIMARY KEY)")
    db.exec_driver_sql("CREATE TABLE accounts AS SELECT 1 AS id, 0 AS cents")

node = TestNode([deposit], middleware=[fail_after_first_run])
node.start()
deposit.enqueue_sync(1, 500)
assert [(job.kind, job.attempt) for job in node.advance_sync("1m")] == [("succeeded", 2)]
node.stop()
with engine.connect() as db:
    assert db.exec_driver_sql("SELECT cents FROM accounts").scalar() == 500

upload = Path("products.csv").resolve()
upload.write_text("".join(f"{number},product {number}\n" for number in range(2500)))
database.upsert_products.side_effect = [None, None, ConnectionError, None]

node = zhero.Node(tasks=[import_products])
node.start()
assert import_products.enqueue_sync(upload).result_sync() == 2500
node.stop()
assert [call.args[0][0][0] for call in database.upsert_products.call_args_list] == ["0", "1000", "2000", "2000"]
