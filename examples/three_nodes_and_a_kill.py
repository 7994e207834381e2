"""Kill one of three nodes, and watch the other two finish all its jobs.

    python examples/three_nodes_and_a_kill.py

The example starts three copies of itself, which form a cluster. web-1 enqueues sixty jobs, and is killed with SIGKILL
when a quarter of them have finished. Its backup then takes over. Jobs that were running on the other nodes continue,
jobs that were running on web-1 restart, and the waiting jobs run as usual.

The parent process is not a member of the cluster. It follows the progress through a log file that the jobs write.
"""

import asyncio
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import zhero

CLUSTER = "example-three-nodes-and-a-kill"
NODES = ("web-1", "web-2", "web-3")
JOBS = 60
TIMEOUT_S = 40.0


# --- the nodes ------------------------------------------------------------------------------------------------------


@zhero.task(announce=False)
async def work(number: int, log_file: str) -> None:
    """Record the start and the end of this job in the log file."""
    name = zhero.current().node.name
    append_line(log_file, f"{number} starts {name}")
    await asyncio.sleep(0.1)
    append_line(log_file, f"{number} ends {name}")


def append_line(log_file: str, line: str) -> None:
    with open(log_file, "a") as file:  # appending a short line is atomic
        file.write(f"{line}\n")


async def run_node(name: str, log_file: str) -> None:
    """Run a node until the parent process closes stdin. The first node also enqueues the jobs."""
    async with zhero.Node(tasks=[work], cluster=CLUSTER, name=name, workers=4) as node:
        if name == NODES[0]:
            while sum("work" in member.tasks for member in node.members() if member.standing == "alive") < len(NODES):
                await asyncio.sleep(0.05)
            jobs = await node.enqueue_many(work, [{"number": number, "log_file": log_file} for number in range(JOBS)])
            print(len(jobs), flush=True)
        await asyncio.to_thread(sys.stdin.read)


# --- the parent process ---------------------------------------------------------------------------------------------


@asynccontextmanager
async def running_node(name: str, log_file: Path) -> AsyncGenerator[asyncio.subprocess.Process]:
    pipe, devnull = asyncio.subprocess.PIPE, asyncio.subprocess.DEVNULL
    process = await asyncio.create_subprocess_exec(
        sys.executable, __file__, name, str(log_file), stdin=pipe, stdout=pipe, stderr=devnull
    )
    assert process.stdin is not None
    try:
        yield process
    finally:
        process.stdin.close()
        await process.wait()


async def main(log_file: Path) -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        first, *_ = [await stack.enter_async_context(running_node(name, log_file)) for name in NODES]
        assert first.stdout is not None
        accepted = int(await first.stdout.readline())
        while len(read_events(log_file, "ends")) < accepted // 4:
            await asyncio.sleep(0.01)
        first.kill()
        await first.wait()
        print("accepted:", accepted, "jobs by web-1")
        print("killed: web-1, when", len(read_events(log_file, "ends")), "of them had finished")

        try:
            while len(read_events(log_file, "ends")) < accepted:
                await asyncio.sleep(0.05)
        finally:
            print("finished:", len(read_events(log_file, "ends")), "of", accepted)
        by_name = Counter(name for names in read_events(log_file, "ends").values() for name in names)
        for name in sorted(by_name):
            print(f"{name}: {by_name[name]} jobs")
        print("restarted:", sum(len(names) > 1 for names in read_events(log_file, "starts").values()))

        client = await stack.enter_async_context(zhero.Client(CLUSTER))
        while (owner := (await client.status()).owner) is None or owner.name == NODES[0]:
            await asyncio.sleep(0.05)
        print("owner: one of the survivors")


def read_events(log_file: Path, event: str) -> dict[str, list[str]]:
    """Return the names of the nodes that logged this event, by job number."""
    nodes_by_job: dict[str, list[str]] = {}
    for line in log_file.read_text().splitlines():
        number, logged_event, name = line.split()
        if logged_event == event:
            nodes_by_job.setdefault(number, []).append(name)
    return nodes_by_job


if __name__ == "__main__":
    if len(sys.argv) == 3:
        asyncio.run(run_node(*sys.argv[1:]))
    else:
        with tempfile.NamedTemporaryFile() as temporary:
            asyncio.run(main(Path(temporary.name)))
