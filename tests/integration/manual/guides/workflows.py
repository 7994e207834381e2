import asyncio

import albums
import newsletter
import pytest
from myapp import crm, mail, storage

import zhero


def send_newsletter(email: str) -> None:
    if email == "bob":
        raise ValueError("mailbox full")


async def main() -> None:
    storage.list.return_value = ["a", "b"]
    storage.resize.side_effect = lambda photo, width: f"{photo}-{width}"
    storage.zip.side_effect = "+".join
    async with zhero.Node(tasks=albums) as node:
        assert await node.result(await albums.export_album(1)) == "a-800+b-800"

    crm.subscribers.return_value = ["ann", "bob", "cy"]
    mail.send_newsletter.side_effect = send_newsletter
    async with zhero.Node(tasks=newsletter) as node:
        with pytest.raises(zhero.JobFailed, match="send_issue"):
            await node.result(await newsletter.send_newsletter())
    text = "Delivered to ['ann', 'cy']. Errors: ['recipient 1: mailbox full']"
    mail.send.assert_awaited_once_with("editor@example.com", text)


asyncio.run(main())
