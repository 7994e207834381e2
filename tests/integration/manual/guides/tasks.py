import asyncio
import logging

from forms import CleanLogs, say_hi
from myapp import mail

import zhero
from tasks import Address, confirm_shipment


@zhero.task
def name_in_log_record() -> str:
    record = logging.makeLogRecord({})
    zhero.JobFilter().filter(record)
    return record.task


node = zhero.Node(tasks=[confirm_shipment, CleanLogs, say_hi, name_in_log_record])


@node.action
async def count_letters(word: str) -> int:
    return len(word)


async def main() -> None:
    async with node:
        await (await confirm_shipment.enqueue("ann@example.com", Address("Main Street", "Bonn"))).result()
        mail.send.assert_awaited_once_with("ann@example.com", "Your order is on its way to Bonn")
        assert await (await name_in_log_record.enqueue()).result() == "name_in_log_record"
        assert await (await node.enqueue("clean_logs", {"days": 5})).result() == "deleted logs older than 5 days"
        assert await (await node.enqueue("sayHi", {"to": "Ann"})).result() == "Hi, Ann!"

        draft = node.task({"name": "runAction", "params": {"action": "count_letters", "word": "Peru"}})
        assert await (await draft.enqueue()).result() == 4
        assert await draft.run() == 4


asyncio.run(main())
