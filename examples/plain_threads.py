"""Use a node in a threaded server without asyncio, as in a Flask or Django application.

    python examples/plain_threads.py

    POST /orders?item=lamp       202 with the job id
    GET  /orders/ID              200 with the result, or 500 if the job failed

Call `node.start()` when the program starts and `node.stop()` when it exits. In between, any thread can enqueue jobs.
The task is a plain function, so it also runs in a thread. The example sends requests to its own server and exits.
"""

import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

import zhero


@zhero.task(timeout=30)
def pack(item: str) -> str:
    where = "the main thread" if threading.current_thread() is threading.main_thread() else "another thread"
    return f"a {item}, packed in {where}"


orders: dict[str, zhero.Job[str]] = {}
"""The jobs that this server has enqueued, by id."""


class Orders(BaseHTTPRequestHandler):
    """The request handlers, which would be views in a web framework."""

    def do_POST(self) -> None:
        item = parse_qs(urlsplit(self.path).query)["item"][0]
        job = pack.enqueue_soon(item)
        job.wait_accepted(timeout=15)  # raises if the cluster rejects the job
        orders[job.id] = job
        self._respond(202, {"id": job.id})

    def do_GET(self) -> None:
        job = orders[self.path.rpartition("/")[2]]
        try:
            self._respond(200, {"result": job.result_sync(timeout=15)})
        except zhero.JobFailed as error:
            self._respond(500, {"error": str(error)})

    def _respond(self, status: int, body: dict[str, str]) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the access log."""


def request(method: str, url: str) -> tuple[int, dict[str, str]]:
    """Send an HTTP request, and return its status and JSON body."""
    with urllib.request.urlopen(urllib.request.Request(url, method=method), timeout=30) as response:
        return response.status, json.load(response)


def main() -> None:
    node = zhero.Node(tasks=[pack])
    node.start()
    server = ThreadingHTTPServer(("127.0.0.1", 0), Orders)
    server_thread = threading.Thread(target=server.serve_forever)
    server_thread.start()
    url = f"http://127.0.0.1:{server.server_port}"
    try:
        with ThreadPoolExecutor(8) as pool:
            items = ["lamp", "chair"] * 20
            posted = list(pool.map(request, ["POST"] * 40, [f"{url}/orders?item={item}" for item in items]))
            print("POST:", *{status for status, _ in posted})
            print("orders:", len({body["id"] for _, body in posted}))
            packed = list(pool.map(request, ["GET"] * 40, [f"{url}/orders/{body['id']}" for _, body in posted]))
            print("GET:", *{status for status, _ in packed})
            for result in sorted({body["result"] for _, body in packed}):
                print(result)
    finally:
        server.shutdown()
        server_thread.join()
        server.server_close()
        lost = node.stop()
    print("lost jobs:", lost)


if __name__ == "__main__":
    main()
