import asyncio

import pytest
from fastapi import HTTPException
from myapp import storage
from reports import build_report, read_report, start_report

import zhero


async def main() -> None:
    may_finish = asyncio.Event()

    async def write_report(month: str) -> str:
        await may_finish.wait()
        return f"/files/{month}.pdf"

    storage.write_report.side_effect = write_report
    async with zhero.Node(tasks=[build_report]) as node:
        job_id = (await start_report("may"))["job"]
        assert await read_report(job_id) == {"url": None}
        may_finish.set()
        await node.result(job_id)
        assert await read_report(job_id) == {"url": "/files/may.pdf"}
        with pytest.raises(HTTPException, match="404"):
            await read_report("unknown")

        jobs = await build_report.enqueue_many([{"month": "june"}, {"month": "july"}])
        assert [await job.result() for job in jobs] == ["/files/june.pdf", "/files/july.pdf"]


asyncio.run(main())
