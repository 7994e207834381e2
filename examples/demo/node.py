"""One node of the demo, which `DemoNodes` starts as `python -m examples.demo.node`.

The node runs until its stdin is closed. That also happens if the parent process dies, so no node is left behind. Both
pipes carry one JSON value per line:

    stdin     ["root", ["path", ...]]       enqueue these files as one batch
    stdout    ["ready", endpoint]           sent once, when the node has started
              ["accepted", job id, path]    sent for each job of a batch
              ["enqueued", count]           sent after the last job of a batch
              ["refused", reason]           the batch was not, or not certainly, enqueued
              ["said", line]                a log line of level WARNING or higher
"""

import argparse
import asyncio
import json
import logging
import sys

import zhero

from .tasks import TASKS, analyse

LINE_MAX_BYTES = 4 * 1024 * 1024
"""The maximum length of a line on stdin. One line contains the paths of all files in a batch."""


class _StdoutHandler(logging.Handler):
    """A log handler that sends each line to the parent process over stdout."""

    def emit(self, record: logging.LogRecord) -> None:
        for line in self.format(record).splitlines():
            _send("said", line)


def _send(*values: object) -> None:
    try:
        print(json.dumps(values), flush=True)
    except OSError:  # the parent is gone; stdin will close too, which stops this node
        pass


async def _open_stdin() -> asyncio.StreamReader:
    reader = asyncio.StreamReader(LINE_MAX_BYTES)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader


async def _enqueue(node: zhero.Node, root: str, paths: list[str]) -> None:
    try:
        jobs = await node.enqueue_many(analyse, [{"root": root, "path": path} for path in paths])
    except zhero.ZheroError as error:
        _send("refused", f"{type(error).__name__}: {error}")
        return
    for job, path in zip(jobs, paths, strict=True):
        _send("accepted", job.id, path)
    _send("enqueued", len(jobs))


async def serve(name: str, cluster: str, runtime_dir: str, workers: int) -> None:
    """Run a node and enqueue the batches read from stdin, until stdin is closed."""
    lines = await _open_stdin()
    # No job causes the demo's kills, so a job that both kills interrupt need not wait long.
    node = zhero.Node(
        TASKS,
        name=name,
        cluster=cluster,
        runtime_dir=runtime_dir,
        workers=workers,
        data_dir="none",
        durable_disk=False,
        crash_delay=0.1,
    )
    async with node:
        _send("ready", next(member.endpoint for member in node.members() if member.is_me))
        while line := await lines.readline():
            await _enqueue(node, *json.loads(line))
        await node.aclose(0)  # do not wait for remaining jobs, because the demo is over


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m examples.demo.node", description="Run one node of the demo.")
    for field in ("name", "cluster", "runtime_dir"):
        parser.add_argument(field)
    parser.add_argument("workers", type=int)
    logger = logging.getLogger("zhero")
    logger.addHandler(_StdoutHandler(logging.WARNING))
    logger.propagate = False
    asyncio.run(serve(**vars(parser.parse_args())))


if __name__ == "__main__":
    main()
