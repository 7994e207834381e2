"""Hosts that have only IPv6 addresses form a cluster, with the same wildcard `bind` on each of them."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from .lab import Lab, run, why_unavailable

pytestmark = pytest.mark.slow

HOSTS = {"one": "fd77::1", "two": "fd77::2"}
TIMEOUT_S = 60
WORKER = """
import asyncio, json, sys, zhero

@zhero.task(scope="all")
async def hello() -> None: ...

async def main() -> None:
    async with zhero.Node([hello], **json.loads(sys.argv[1])) as node, asyncio.timeout(int(sys.argv[2])):
        while sum("hello" in member.tasks for member in node.members()) < 4:
            await asyncio.sleep(0.05)
        await (await hello.enqueue()).result()
        print(json.dumps(sorted(member.endpoint for member in node.members())), flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


def test_workers_on_ipv6_hosts_form_one_cluster(tmp_path: Path) -> None:
    reason = why_unavailable() or ("" if Path("/proc/net/if_inet6").exists() else "this system has no IPv6")
    if reason:
        pytest.skip(reason)
    with Lab(list(HOSTS), "v6") as lab, ExitStack() as stack:
        for name, address in HOSTS.items():
            run(*lab.inside(name), "ip", "-4", "address", "flush", "dev", "eth0")
            run(*lab.inside(name), "ip", "address", "add", f"{address}/64", "dev", "eth0", "nodad")
        workers = []
        for name in 2 * list(HOSTS):
            settings = {
                "cluster": "ipv6-test",
                "secret": "one passphrase for all",
                "bind": "tcp://[::]:7040",
                "join": [f"tcp://[{address}]:7040" for address in HOSTS.values()],
                "solo_after": 3600,
                "runtime_dir": str(tmp_path / name),
            }
            command = [*lab.inside(name), sys.executable, "-c", WORKER, json.dumps(settings), str(TIMEOUT_S)]
            workers.append(
                stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            )
            stack.callback(workers[-1].kill)
        expected = [f"tcp://[{address}]:{port}" for address in HOSTS.values() for port in (7040, 7070)]
        assert [json.loads(worker.stdout.readline()) for worker in workers] == 4 * [expected]
