"""Jobs in threads and in child processes."""

import time
from concurrent.futures import ThreadPoolExecutor

import zhero

from ..recording import accepting, running
from ..routes import route


@zhero.task
def threaded(key: str) -> None:
    with running("threaded", key):
        time.sleep(0.8)
        with ThreadPoolExecutor(1) as pool:  # raises if the node drains after Python has shut its pools down
            pool.submit(int).result()


@zhero.task(executor="process")
def isolated(key: str) -> None:
    with running("isolated", key, in_child=True):
        time.sleep(0.1)


@route(every_s=0.6)
async def send_threaded(node, key):
    with accepting("threaded", key):
        await node.enqueue(threaded, {"key": key})


@route(every_s=3)
async def send_isolated(node, key):
    with accepting("isolated", key):
        await node.enqueue(isolated, {"key": key})
