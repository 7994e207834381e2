import asyncio

import albums
import pytest
from myapp import storage

import zhero


def resize(photo: str, width: int) -> str:
    if photo == "broken":
        raise ValueError("not an image")
    return f"{photo}-{width}"


async def main() -> None:
    storage.list.return_value = ["a", "b"]
    storage.resize.side_effect = resize
    storage.zip.side_effect = "+".join
    async with zhero.Node(tasks=albums) as node:
        assert await node.result(await albums.export_album(1)) == "a-800+b-800"

        storage.list.return_value = ["a", "broken", "c"]
        with pytest.raises(zhero.JobFailed, match="resize"):
            await node.result(await albums.make_thumbnails(1))
    storage.write_report.assert_awaited_once_with(["a-100", None, "c-100"], ["not an image"])


asyncio.run(main())
