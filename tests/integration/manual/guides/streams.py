import asyncio
from contextlib import contextmanager

from app import answer, app
from fastapi.testclient import TestClient
from reader import read

import zhero


@contextmanager
def fail_first_run():
    if zhero.current().attempt == 1:
        zhero.emit("withdrawn ")
    yield
    if zhero.current().attempt == 1:
        raise ConnectionError


async def main() -> None:
    async with zhero.Node(tasks=[answer], middleware=[fail_first_run]):
        assert await read(await answer.enqueue("a flaky model")) == "a flaky model "


asyncio.run(main())
with TestClient(app, headers={"x-user": "ann"}) as client:
    job_id = client.post("/questions/1", params={"question": "why not"}).json()
    assert 'data: "not "' in client.get(f"/jobs/{job_id}/stream").text
    assert client.get(f"/jobs/{job_id}/stream", headers={"x-user": "bob"}).status_code == 404
