import asyncio

import myapp
from fastapi.testclient import TestClient

from zhero.testing import TestNode


class Model:
    """Replies with the words of the prompt, and fails once after the word "flaky"."""

    has_failed = False

    async def stream(self, prompt):
        for word in prompt.split():
            yield word + " "
            if word == "flaky" and not self.has_failed:
                self.has_failed = True
                raise ConnectionError


myapp.model = Model()

from chat import answer, ask  # noqa: E402
from review import approval, write_post  # noqa: E402
from web import app  # noqa: E402


async def main() -> None:
    async with TestNode([answer, write_post]) as node:
        asking = asyncio.create_task(ask("a flaky model"))
        while not asking.done():
            await node.advance("1m")
        assert asking.result() == "a flaky model "

        job = await write_post.enqueue("bees")
        await node.advance()
        await approval.send(job.id, True)
        text = "".join([part.value async for part in job.stream()])
        assert text == "Outline a post about bees " + await job.result()


asyncio.run(main())
with TestClient(app, headers={"x-user": "ann"}) as client:
    job_id = client.post("/questions/1", params={"question": "why not"}).json()
    assert 'data: "not "' in client.get(f"/jobs/{job_id}/stream").text
    assert client.get(f"/jobs/{job_id}/stream", headers={"x-user": "bob"}).status_code == 404
