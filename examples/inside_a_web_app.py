"""An asyncio web server that enqueues a job and responds before the job has run.

    python examples/inside_a_web_app.py

    POST /reports?about=sales    202 with the job id
    GET  /reports/ID             200 with the result, 202 if it is not ready, 404 if unknown, 500 if the job failed

A few lines of asyncio streams replace a web framework here. The important part is in `main`: the node starts and stops
with the application, as it would in an ASGI lifespan, and shares its event loop. The example sends a few requests to
its own server and exits.
"""

import asyncio
import json
import urllib.error
import urllib.request
from urllib.parse import parse_qs, urlsplit

import zhero

Response = tuple[int, dict[str, object]]
"""An HTTP status and a JSON body."""


data_is_ready = asyncio.Event()
"""Blocks the report until the example has shown the "not ready" response."""


@zhero.task(timeout=30, retries=2)
async def make_report(about: str) -> str:
    await data_is_ready.wait()
    return f"all is well with {about}"


async def post_report(about: str) -> Response:
    job = await make_report.enqueue(about)
    return 202, {"id": job.id}


async def get_report(node: zhero.Node, job_id: str) -> Response:
    try:
        return 200, {"result": await node.result(job_id, timeout=0.02)}
    except TimeoutError:
        return 202, {"id": job_id}
    except zhero.JobNotFound as error:
        return 404, {"error": str(error)}
    except zhero.JobFailed as error:
        return 500, {"error": str(error)}


class App:
    """A minimal HTTP server that handles one request per connection."""

    def __init__(self, node: zhero.Node) -> None:
        self._node = node

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        method, target, _ = head.decode("latin-1").split(" ", 2)
        status, body = await self._route(method, target)
        data = json.dumps(body).encode()
        writer.write(
            f"HTTP/1.1 {status} .\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(data)}\r\nConnection: close\r\n\r\n".encode()
            + data
        )
        await writer.drain()
        writer.close()

    async def _route(self, method: str, target: str) -> Response:
        url = urlsplit(target)
        match method, url.path.strip("/").split("/"):
            case "POST", ["reports"]:
                return await post_report(parse_qs(url.query).get("about", ["nothing"])[0])
            case "GET", ["reports", job_id]:
                return await get_report(self._node, job_id)
            case _:
                return 404, {"error": "no such page"}


def request(method: str, url: str) -> Response:
    """Send an HTTP request, and return its status and JSON body."""
    try:
        with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=10) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def poll(url: str) -> Response:
    """Request the URL until its status is not 202, and return that response."""
    while (response := request("GET", url))[0] == 202:
        pass  # The server has already waited for the result.
    return response


async def main() -> None:
    async with zhero.Node(tasks=[make_report]) as node:
        server = await asyncio.start_server(App(node), "127.0.0.1", 0)
        async with server:
            base_url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            status, body = await asyncio.to_thread(request, "POST", f"{base_url}/reports?about=sales")
            print("POST /reports:", status)
            report = f"{base_url}/reports/{body['id']}"
            status, body = await asyncio.to_thread(request, "GET", report)
            print("GET immediately:", status)
            data_is_ready.set()
            status, body = await asyncio.to_thread(poll, report)
            print("GET later:", status, body)
            status, body = await asyncio.to_thread(poll, f"{base_url}/reports/{'0' * 32}")
            print("GET unknown job:", status)


if __name__ == "__main__":
    asyncio.run(main())
