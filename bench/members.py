"""Measure how fast failures are detected, and what membership costs when the cluster is idle.

- `SIGKILL to dead`: the time until both surviving nodes of three declare a killed process dead. Baseline: the time
  until its port refuses connections, which is the earliest possible detection.
- `SIGSTOP to dead`: the same for a stopped process, whose sockets stay open. Baseline: the profile's silence, ping and
  confirmed suspicion timeouts added together.
- `idle traffic`: the bytes per second that an idle node sends, excluding TCP and IP headers. Baseline: its heartbeats.
  This row uses `TCP_INFO` and exists only on Linux.
- `idle cpu`: the CPU time of an idle node. Baseline: a single-node cluster in its own process.
- `convergence`: the time until all simulated nodes have the same member list. They start within 50 ms, with the first
  node as their seed. Reported as virtual time and as CPU time of the simulator with its checkers. Baseline: three
  simulated nodes.

Timestamps come from the monotonic clock, which all processes share.

    python -m bench.members [--quick] [--json] [--repeats kills] [--seconds s] [--profile name] [--only part]...
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import logging
import math
import os
import resource
import signal
import socket
import struct
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zhero
from zhero.cluster.directory import parse_endpoint
from zhero.codec import frames as wire
from zhero.core.limits import PROFILES, Profile
from zhero.core.schema.gossip import Heartbeat
from zhero.core.schema.ids import NodeId
from zhero.core.schema.members import Incarnation
from zhero.core.schema.messages import Frame
from zhero.sim.checkers.membership import find_disagreement
from zhero.sim.scenario import Scenario
from zhero.sim.simulation import Simulation

from .measure import BenchmarkError, Plan, Report, column, make_parser, plan_from_args, run

PLAN = Plan(jobs=1, repeats=20, seconds=20)
QUICK = Plan(jobs=1, repeats=2, seconds=1)
"""Here `repeats` is the number of kills, and `seconds` is the length of each traffic and CPU sample."""
PARTS = ("kill", "stop", "idle", "sim")
CLUSTER = "bench"
STOPS, SAMPLES, CONVERGENCE_ROUNDS = 3, 3, 3
"""Number of rounds for the SIGSTOP, idle and convergence rows. `--quick` runs one of each."""
PROCESS_COUNTS = {3: 3, 10: 5, 50: 5}
"""Number of processes for each cluster size."""
SIMULATED = {50: CONVERGENCE_ROUNDS, 200: 1}
"""Number of rounds for each simulated cluster size. A round with 200 nodes takes a minute of CPU time."""
SETTLE_HEARTBEATS = 4
"""Heartbeat intervals to wait after nodes join. A node can detect a lost connection only once it has connected."""
CHILD_MAX_S = 120.0
"""Time limit for any wait, after which the benchmark fails."""
VIRTUAL_MAX_US = 120_000_000
_BYTES_ACKED_AT = 120
"""Offset of `tcpi_bytes_acked` in `struct tcp_info`."""
_FRAME_HEADER_BYTES = 2
"""Size of the ZMTP header of a message shorter than 256 bytes."""


# --- child process ----------------------------------------------------------------------------------------------------


def sent_bytes() -> int:
    """Return the bytes that peers have acknowledged on all TCP connections of this process."""
    total = 0
    for entry in os.listdir("/proc/self/fd"):
        try:
            if not os.readlink(f"/proc/self/fd/{entry}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(int(entry))) as sock:
                if sock.family in (socket.AF_INET, socket.AF_INET6):
                    info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                    total += struct.unpack_from("Q", info, _BYTES_ACKED_AT)[0]
        except OSError:  # The descriptor was closed in the meantime.
            continue
    return total


def cpu_s() -> float:
    """Return the CPU time used so far by all threads of this process."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


async def run_child(names: Sequence[str], folder: str, profile: str) -> None:
    """Run the named nodes. Report each member that dies, and reply to each line on stdin with a status."""
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # Dead members are expected here.
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline()))

    async def watch(node: zhero.Node, events: zhero.Events) -> None:
        async for event in events:
            if isinstance(event, zhero.MemberEvent) and event.kind == "died":
                send_reply({"at": time.monotonic(), "by": node.name, "dead": event.name})

    async with contextlib.AsyncExitStack() as stack:
        nodes = [zhero.Node([], name=name, cluster=CLUSTER, runtime_dir=folder, profile=profile) for name in names]
        await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
        watching = [asyncio.ensure_future(watch(node, node.events())) for node in nodes]
        while await commands.get():
            alive = [sum(item.standing == "alive" for item in node.members()) for node in nodes]
            me = {item.name: item.endpoint for node in nodes for item in node.members() if item.is_me}
            sent = sent_bytes() if sys.platform == "linux" else 0
            send_reply({"alive": alive, "endpoints": me, "sent_bytes": sent, "cpu_s": cpu_s(), "at": time.monotonic()})
        for watcher in watching:
            watcher.cancel()


def send_reply(message: dict[str, Any]) -> None:
    """Send one line of JSON to the parent process."""
    print(json.dumps(message), flush=True)


# --- parent process ---------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Child:
    """A child process that runs nodes.

    Attributes:
        died_at: The time at which a node declared another dead, by (observer name, dead node name).
    """

    names: list[str]
    process: asyncio.subprocess.Process
    died_at: dict[tuple[str, str], float] = field(default_factory=dict[tuple[str, str], float])
    answers: asyncio.Queue[dict[str, Any]] = field(default_factory=asyncio.Queue[dict[str, Any]])

    async def listen(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            reply = json.loads(line)
            if "dead" in reply:
                self.died_at.setdefault((reply["by"], reply["dead"]), reply["at"])
            else:
                self.answers.put_nowait(reply)

    async def ask(self) -> dict[str, Any]:
        """Request and return the status of the child's nodes."""
        assert self.process.stdin is not None
        self.process.stdin.write(b"?\n")
        return await self.answers.get()


class ProcessGroup:
    """The child processes of one cluster. `close` kills those that remain."""

    def __init__(self, folder: str, profile: str) -> None:
        self.profile = profile
        self.children: list[Child] = []
        self._folder = folder
        self._listening: dict[Child, asyncio.Task[None]] = {}

    async def start(self, names: list[str]) -> Child:
        """Start a process that runs nodes with the given names."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "bench.members", "--folder", self._folder, "--profile", self.profile),
            *(option for name in names for option in ("--child", name)),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        child = Child(names, process)
        self.children.append(child)
        self._listening[child] = asyncio.create_task(child.listen())
        return child

    async def wait_for_members(self, count: int, settle: bool = True) -> None:
        """Wait until every node sees `count` live members. If `settle` is true, also wait a few heartbeats."""
        await wait_until(lambda: self._count(count), f"{count} nodes did not form a cluster")
        if settle:
            await asyncio.sleep(SETTLE_HEARTBEATS * PROFILES[self.profile].heartbeat_ms / 1000)

    async def _count(self, count: int) -> bool:
        reply = await asyncio.gather(*(child.ask() for child in self.children))
        return all(alive == count for item in reply for alive in item["alive"])

    async def remove(self, child: Child) -> None:
        """Kill the child if it is still running, and remove it from the group."""
        self.children.remove(child)
        if child.process.returncode is None:
            child.process.kill()
        await child.process.wait()
        await self._listening.pop(child)

    async def close(self) -> None:
        for child in list(self.children):
            await self.remove(child)


@contextlib.asynccontextmanager
async def process_group(profile: str) -> AsyncGenerator[ProcessGroup]:
    """Yield an empty process group, and kill its processes on exit."""
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        arg_parser = ProcessGroup(folder, profile)
        try:
            yield arg_parser
        finally:
            await arg_parser.close()


async def wait_until(condition: Callable[[], Any], error_message: str) -> None:
    """Wait until `condition`, a function or coroutine function, returns a true value.

    Raises:
        BenchmarkError: The condition is still false after `CHILD_MAX_S`.
    """
    try:
        async with asyncio.timeout(CHILD_MAX_S):
            while True:
                result = condition()
                if await result if asyncio.iscoroutine(result) else result:
                    return
                await asyncio.sleep(0.01)
    except TimeoutError:
        raise BenchmarkError(error_message) from None


# --- failure detection ------------------------------------------------------------------------------------------------


async def refused_after_s(endpoint: str, since: float) -> float:
    """Return the seconds from `since` until `endpoint` first refuses a connection."""
    host, port = parse_endpoint(endpoint) or ("", 0)
    deadline = time.monotonic() + CHILD_MAX_S
    while time.monotonic() < deadline:
        try:
            _, writer = await asyncio.open_connection(host, port)
        except ConnectionRefusedError:
            return time.monotonic() - since
        except ConnectionError:  # The listener accepted the connection while it was closing.
            continue
        writer.close()
        await asyncio.sleep(0.001)
    raise BenchmarkError(f"{endpoint} is still listening after its process was killed")


async def kill_one(group: ProcessGroup, number: int, signum: signal.Signals, report: Report) -> tuple[float, float]:
    """Start a third process and send it the given signal.

    Returns:
        The milliseconds until both other nodes declare it dead, and the milliseconds until its port refuses connections
        (0 unless the signal is SIGKILL).
    """
    victim = await group.start([f"victim-{number}"])
    others = [child for child in group.children if child is not victim]
    await group.wait_for_members(3)
    endpoint = (await victim.ask())["endpoints"][victim.names[0]]
    since = time.monotonic()
    os.kill(victim.process.pid, signum)
    refused_s = await refused_after_s(endpoint, since) if signum is signal.SIGKILL else 0.0
    keys = [(child, (name, victim.names[0])) for child in others for name in child.names]
    await wait_until(
        lambda: all(key in child.died_at for child, key in keys), f"{victim.names[0]} was not declared dead"
    )
    await group.remove(victim)
    report.count(f"declared dead after {signum.name}", len(keys), len(keys))
    return 1e3 * (max(child.died_at[key] for child, key in keys) - since), 1e3 * refused_s


async def measure_deaths(profile: str, signum: signal.Signals, rounds: int, report: Report) -> None:
    """Measure the detection time with a new victim process in each round."""
    killed = signum is signal.SIGKILL
    measure = column(f"{signum.name} to dead", "port refuses" if killed else "profile timeouts", "ms")
    report.measures.append(measure)
    async with process_group(profile) as group:
        for name in ("one", "two"):
            await group.start([name])
        for number in range(rounds):
            elapsed_ms, refused_ms = await kill_one(group, number, signum, report)
            measure.subject.append(elapsed_ms)
            measure.baseline.append(refused_ms if killed else expected_detection_ms(PROFILES[profile], 3))


def expected_detection_ms(profile: Profile, members: int) -> float:
    """Return the time from a node's last message until it is declared dead, if others confirm the suspicion."""
    return profile.silence_ms + profile.ping_ms + profile.suspicion_ms * max(1.0, math.log10(members))


# --- idle cost --------------------------------------------------------------------------------------------------------


def heartbeat_bytes_per_s(nodes: int, profile: Profile) -> float:
    """Return the bytes per second that one node sends as heartbeats."""
    incarnation = Incarnation(NodeId(bytes(16)), time.time_ns() // 1_000_000, 0)
    heartbeat = Heartbeat(1_000, nodes, (1 << 64) - 1, (1 << 64) - 1, 8, 0, 0)
    size = len(wire.encode(Frame(incarnation, None, [heartbeat]), wire.cluster_tag(CLUSTER))) + _FRAME_HEADER_BYTES
    return size * (nodes - 1) * 1000 / profile.heartbeat_ms


async def sample_idle_cost(children: Sequence[Child], seconds: float) -> tuple[float, float]:
    """Sample the children for `seconds`. Return the bytes sent and CPU milliseconds, per node and second."""
    before = [await child.ask() for child in children]
    await asyncio.sleep(seconds)
    after = [await child.ask() for child in children]
    sent = cpu = 0.0
    for was, now in zip(before, after, strict=True):
        sent += (now["sent_bytes"] - was["sent_bytes"]) / (now["at"] - was["at"])
        cpu += 1e3 * (now["cpu_s"] - was["cpu_s"]) / (now["at"] - was["at"])
    nodes = sum(len(child.names) for child in children)
    return sent / nodes, cpu / nodes


async def measure_idle_cost(plan: Plan, profile: str, nodes: int, samples: int, report: Report) -> None:
    """Measure the traffic and CPU time of an idle cluster, with a single node as the CPU baseline."""
    traffic = column(f"idle traffic, {nodes} nodes", "heartbeats only", "bytes/s per node")
    idle = column(f"idle cpu, {nodes} nodes", "single node", "ms/s per node")
    report.measures += [traffic, idle] if sys.platform == "linux" else [idle]
    async with process_group(profile) as alone, process_group(profile) as group:
        await alone.start(["alone"])
        count = PROCESS_COUNTS[nodes]
        for number in range(count):
            await group.start([f"node-{item}" for item in range(number, nodes, count)])
        await group.wait_for_members(nodes)
        await alone.wait_for_members(1)
        for _ in range(samples):
            (sent, cpu), (_, cpu_alone) = await asyncio.gather(
                sample_idle_cost(group.children, plan.seconds), sample_idle_cost(alone.children, plan.seconds)
            )
            traffic.subject.append(sent)
            traffic.baseline.append(heartbeat_bytes_per_s(nodes, PROFILES[profile]))
            idle.subject.append(cpu)
            idle.baseline.append(cpu_alone)
        reply = [await child.ask() for child in group.children]
        report.count(f"still alive, {nodes} nodes", nodes * nodes, sum(sum(item["alive"]) for item in reply))


# --- simulated ----------------------------------------------------------------------------------------------------


def simulate_convergence(nodes: int, seed: int, profile: str, report: Report) -> tuple[float, float]:
    """Return the virtual milliseconds and CPU seconds until the simulated nodes agree on the member list."""
    scenario = Scenario(nodes=nodes, hosts=nodes, profile=profile, seeds="first", idle=True)
    gc.collect()
    gc.disable()  # A simulation only grows until it ends, so collection would waste time.
    try:
        began_s = time.process_time()
        simulation = Simulation(seed, generates_load=False, scenario=scenario)
        simulation.start()
        simulation.run_until(
            VIRTUAL_MAX_US, lambda: len(simulation.live_nodes) == nodes and not find_disagreement(simulation.live_nodes)
        )
        elapsed_s = time.process_time() - began_s
    finally:
        gc.enable()
    report.count(f"converged, {nodes} simulated nodes", 1, not find_disagreement(simulation.live_nodes))
    return simulation.now_us / 1e3, elapsed_s


async def measure_convergence(profile: str, nodes: int, rounds: int, report: Report) -> None:
    """Compare the convergence of `nodes` simulated nodes with that of three."""
    virtual = column(f"convergence, {nodes} simulated", "3 simulated", "virtual ms")
    cpu = column(f"convergence, {nodes} simulated", "3 simulated", "s of cpu")
    report.measures += [virtual, cpu]
    for seed in range(rounds):
        for measures, count in (("subject", nodes), ("baseline", 3)):
            virtual_ms, cpu_taken_s = simulate_convergence(count, seed, profile, report)
            getattr(virtual, measures).append(virtual_ms)
            getattr(cpu, measures).append(cpu_taken_s)


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(plan: Plan, quick: bool, profile: str, parts: Sequence[str], report: Report) -> None:
    """Run the selected parts in order."""
    if "kill" in parts:
        await measure_deaths(profile, signal.SIGKILL, plan.repeats, report)
    if "stop" in parts:
        await measure_deaths(profile, signal.SIGSTOP, 1 if quick else STOPS, report)
    if "idle" in parts:
        for nodes in (3, 10) if quick else PROCESS_COUNTS:
            await measure_idle_cost(plan, profile, nodes, 1 if quick else SAMPLES, report)
    if "sim" in parts:
        for nodes, rounds in {50: 1}.items() if quick else SIMULATED.items():
            await measure_convergence(profile, nodes, rounds, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--profile", choices=PROFILES, help="timing profile; default: lan, or fast with --quick")
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    arg_parser.add_argument("--child", action="append", metavar="NAME", help="internal: run a node with this name")
    arg_parser.add_argument("--folder", type=Path, help="internal: the runtime directory of that process")
    args = arg_parser.parse_args(argv)
    plan, profile = plan_from_args(args), args.profile or ("fast" if args.quick else "lan")
    if args.child is not None:
        asyncio.run(run_child(args.child, str(args.folder), profile))
        return 0
    parts: list[str] = args.only or list(PARTS)
    options = {"repeats": plan.repeats, "seconds": plan.seconds, "profile": profile, "only": parts}
    report = Report("members: failure detection time and idle cost", options)
    return run(measure_all(plan, args.quick, profile, parts, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
