import asyncio
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from customers import enable_sync, sync_customer
from myapp import crm, mail, storage
from periodic import delete_old_uploads, remind, send_daily_report, start_trial

from zhero.testing import TestNode


async def main() -> None:
    async with TestNode([remind, delete_old_uploads]) as node:
        await start_trial("ann@example.com")
        await node.advance("90m")
        mail.send.assert_awaited_once_with("ann@example.com", "Do you need help?")
        storage.delete_expired.assert_awaited_once()

    # The clock starts on the Saturday before daylight saving time begins.
    mail.reset_mock()
    async with TestNode([send_daily_report], now=datetime(2026, 3, 28, tzinfo=ZoneInfo("Europe/Berlin"))) as node:
        await node.advance("60h")
        mail.send.assert_awaited_once_with("sales@example.com", "Report of 2026-03-30 09:00:00+02:00")

    async with TestNode([sync_customer], now=datetime(2026, 1, 1, tzinfo=UTC)) as node:
        await enable_sync(node, 7, "Europe/Berlin")
        await node.advance("12h")
        crm.sync.assert_awaited_once_with(7)
        await node.result("sync-7 2026-01-01T09:00+01:00")
        (plan,) = await node.plans()
        await plan.pause()
        assert [(plan.name, plan.paused) for plan in await node.plans()] == [("sync-7", True)]
        await node.remove_plan("sync-7")
        assert await node.plans() == []


asyncio.run(main())
