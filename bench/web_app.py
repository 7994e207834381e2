"""The application that `bench.web` measures. Two routes are identical except that one enqueues a job.

Each job writes its number to the file named by `BENCH_MARKS`, because another process counts the runs.
"""

from __future__ import annotations

import os

from fastapi import FastAPI

import zhero
from zhero.fastapi import Node, lifespan

marks = os.open(os.environ["BENCH_MARKS"], os.O_WRONLY | os.O_APPEND)


@zhero.task(announce=False)
async def leave_mark(number: int) -> None:
    os.write(marks, b"%d\n" % number)


app = FastAPI(lifespan=lifespan(tasks=[leave_mark]))


@app.get("/enqueue/{number}")
async def enqueue(number: int) -> dict[str, int]:
    await leave_mark.enqueue(number)
    return {"number": number}


@app.get("/plain/{number}")
async def plain(number: int) -> dict[str, int]:
    return {"number": number}


@app.get("/members")
async def members(node: Node) -> dict[str, int]:
    """Return this worker's process id and the number of live members that it sees."""
    return {"number": sum(member.standing == "alive" for member in node.members()), "pid": os.getpid()}
