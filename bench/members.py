"""Measure how fast failures are detected, and what a large cluster costs.

Each node has its own process and the default settings, including a journal and a history.

- `SIGKILL to dead`: the time until both surviving nodes of three declare a killed process dead. Baseline: the time
  until its port refuses connections, which is the earliest possible detection.
- `SIGSTOP to dead`: the same for a stopped process, whose sockets stay open. Baseline: the profile's silence, ping and
  confirmed suspicion timeouts added together.
- `agreement`: the cluster grows to each size in `--nodes`. The new nodes have imported zhero and start together. The
  row is the time until every node lists all nodes as alive. Baseline: the CPU time that the nodes use meanwhile,
  divided by the number of cores. A ratio near 1 means that the cores are the limit.
- `idle cpu`: the CPU time of an idle node at each size, in percent of a core. Baseline: a node that is alone.
- `convergence`: the time until all simulated nodes have the same member list. They start within 50 ms, with the first
  node as their seed. Reported as virtual time and as CPU time of the simulator with its checkers. Baseline: three
  simulated nodes.
- `traffic`: the frames or bytes that one event costs among 10, 50 and 100 simulated members, and the virtual time until
  every member has removed a killed node or a lost host (see `traffic.py`). Baseline: five simulated members. This part
  takes several minutes of CPU time.

Timestamps come from the monotonic clock, which all processes share.

    python -m bench.members [--quick] [--json] [--repeats kills] [--seconds s] [--profile name] [--nodes n]...
                            [--only part]...
"""

import asyncio
import contextlib
import gc
import json
import logging
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zhero
from tests.sim.checkers.membership import find_disagreement
from tests.sim.scenario import Scenario
from tests.sim.simulation import Simulation
from zhero._model.schema.limits import PROFILES, Profile
from zhero._runtime.discovery.directory import parse_endpoint

from .measure import BenchmarkError, Measure, Plan, Report, column, make_parser, plan_from_args, run
from .traffic import count_traffic

PLAN = Plan(jobs=1, repeats=20, seconds=10)
QUICK = Plan(jobs=1, repeats=2, seconds=1)
"""Here `repeats` is the number of kills, and `seconds` is the length of each CPU sample."""
PARTS = ("kill", "stop", "size", "sim", "traffic")
CLUSTER = "bench"
STOPS, CONVERGENCE_ROUNDS = 3, 3
"""Number of rounds for the SIGSTOP and convergence rows. `--quick` runs one of each."""
SIZES, QUICK_SIZES = (4, 10, 20, 40), (3, 6)
IDLE_AFTER_S = 8.0
"""Time after which the nodes have finished the frequent scans of their start."""
SIMULATED = {50: CONVERGENCE_ROUNDS, 200: 1}
"""Number of rounds for each simulated cluster size. A round with 200 nodes takes a minute of CPU time."""
TRAFFIC_SIZES, QUICK_TRAFFIC_SIZES, TRAFFIC_BASELINE = (10, 50, 100), (10,), 5
SETTLE_HEARTBEATS = 4
"""Heartbeat intervals to wait after nodes join. A node can detect a lost connection only once it has connected."""
CHILD_MAX_S = 120.0
"""Time limit for any wait, after which the benchmark fails."""
VIRTUAL_MAX_US = 120_000_000
ROOT = Path(__file__).parents[1]


# --- child process ----------------------------------------------------------------------------------------------------


async def run_child(name: str, profile: Any) -> None:
    """Run a node, and report each member that dies.

    The node starts at the first line on stdin. Each line is a number of members, and the reply follows when the node
    lists that many members as alive.
    """
    logging.getLogger("zhero").setLevel(logging.CRITICAL)  # Dead members are expected here.
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[str]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline()))
    node = zhero.Node([nothing], name=name, cluster=CLUSTER, runtime_dir=Path.cwd(), profile=profile)
    send_reply({"cpu_s": time.process_time()})
    command = await commands.get()
    async with node:
        seen = {item.name for item in node.members()}

        async def watch(events: zhero.Events) -> None:
            async for event in events:
                if isinstance(event, zhero.MemberEvent):
                    seen.add(event.name)
                    if event.kind == "died":
                        send_reply({"at": time.monotonic(), "dead": event.name})

        watcher = asyncio.ensure_future(watch(node.events()))
        while command:
            # Listing the members of a large cluster again and again would add to the cost that is measured.
            while len(seen) < int(command) or sum(item.standing == "alive" for item in node.members()) != int(command):
                await asyncio.sleep(0.1)
            at, cpu_s = time.monotonic(), time.process_time()
            send_reply(
                {"at": at, "cpu_s": cpu_s, "endpoint": next(item.endpoint for item in node.members() if item.is_me)}
            )
            command = await commands.get()
        watcher.cancel()


@zhero.task
def nothing() -> None:
    """Do nothing. The members have to exchange the definition of this task."""


def send_reply(message: dict[str, Any]) -> None:
    """Send one line of JSON to the parent process."""
    print(json.dumps(message), flush=True)


# --- parent process ---------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Child:
    """A child process that runs one node.

    Attributes:
        died_at: The time at which the node declared another dead, by the name of the dead node.
        status: The child's latest reply.
    """

    name: str
    process: asyncio.subprocess.Process
    died_at: dict[str, float] = field(default_factory=dict[str, float])
    status: dict[str, Any] = field(default_factory=dict[str, Any])
    answers: asyncio.Queue[dict[str, Any]] = field(default_factory=asyncio.Queue[dict[str, Any]])

    async def listen(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            reply = json.loads(line)
            if "dead" in reply:
                self.died_at.setdefault(reply["dead"], reply["at"])
            else:
                self.answers.put_nowait(reply)

    async def wait_for_members(self, count: int) -> None:
        """Start the node if necessary, and wait until it lists `count` members as alive."""
        assert self.process.stdin is not None
        self.process.stdin.write(b"%d\n" % count)
        self.status = await self.answers.get()


class ProcessGroup:
    """The child processes of one cluster. `close` kills those that remain."""

    def __init__(self, folder: str, profile: str) -> None:
        self.profile = profile
        self.children: list[Child] = []
        self._folder = folder
        self._listening: dict[Child, asyncio.Task[None]] = {}

    async def add(self, name: str) -> Child:
        """Start a process, and wait until it has imported zhero. Its node starts in `wait_for_agreement`."""
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "bench.members",
            "--child",
            name,
            "--profile",
            self.profile,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            cwd=self._folder,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        child = Child(name, process)
        self.children.append(child)
        self._listening[child] = asyncio.create_task(child.listen())
        await wait_until(lambda: not child.answers.empty(), f"{name} did not start")
        child.status = child.answers.get_nowait()
        return child

    async def wait_for_agreement(self) -> float:
        """Wait until every node lists all nodes as alive. Return the time at which the last one did."""
        count = len(self.children)
        try:
            async with asyncio.timeout(CHILD_MAX_S):
                await asyncio.gather(*(child.wait_for_members(count) for child in self.children))
        except TimeoutError:
            raise BenchmarkError(f"{count} nodes did not form a cluster") from None
        return max(float(child.status["at"]) for child in self.children)

    async def cpu_s(self) -> float:
        """Return the CPU time that all nodes have used so far. They must agree on the members."""
        await self.wait_for_agreement()
        return sum(float(child.status["cpu_s"]) for child in self.children)

    async def remove(self, child: Child) -> None:
        """Kill the child if it is still running, and remove it from the group."""
        self.children.remove(child)
        with contextlib.suppress(ProcessLookupError):
            child.process.kill()
        await child.process.wait()
        await self._listening.pop(child)

    async def close(self) -> None:
        # All at once, or the remaining nodes would recover the journals of the killed ones.
        await asyncio.gather(*map(self.remove, list(self.children)))


@contextlib.asynccontextmanager
async def process_group(profile: str) -> AsyncGenerator[ProcessGroup]:
    """Yield an empty process group, and kill its processes on exit."""
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        Path(folder, "zhero.toml").touch()  # The journals are stored beside this file.
        group = ProcessGroup(folder, profile)
        try:
            yield group
        finally:
            await group.close()


async def wait_until(condition: Callable[[], bool], error_message: str) -> None:
    """Wait until `condition` returns True.

    Raises:
        BenchmarkError: The condition is still false after `CHILD_MAX_S`.
    """
    try:
        async with asyncio.timeout(CHILD_MAX_S):
            while not condition():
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
    victim = await group.add(f"victim-{number}")
    others = [child for child in group.children if child is not victim]
    await group.wait_for_agreement()
    await asyncio.sleep(SETTLE_HEARTBEATS * PROFILES[group.profile].heartbeat_ms / 1000)
    endpoint = victim.status["endpoint"]
    since = time.monotonic()
    os.kill(victim.process.pid, signum)
    refused_s = await refused_after_s(endpoint, since) if signum is signal.SIGKILL else 0.0
    await wait_until(
        lambda: all(victim.name in child.died_at for child in others), f"{victim.name} was not declared dead"
    )
    await group.remove(victim)
    report.count(f"declared dead after {signum.name}", len(others), len(others))
    return 1e3 * (max(child.died_at[victim.name] for child in others) - since), 1e3 * refused_s


async def measure_deaths(profile: str, signum: signal.Signals, rounds: int, report: Report) -> None:
    """Measure the detection time with a new victim process in each round."""
    killed = signum is signal.SIGKILL
    measure = column(f"{signum.name} to dead", "port refuses" if killed else "profile timeouts", "ms")
    report.measures.append(measure)
    async with process_group(profile) as group:
        for name in ("one", "two"):
            await group.add(name)
        for number in range(rounds):
            elapsed_ms, refused_ms = await kill_one(group, number, signum, report)
            measure.subject.append(elapsed_ms)
            measure.baseline.append(refused_ms if killed else expected_detection_ms(PROFILES[profile], 3))


def expected_detection_ms(profile: Profile, members: int) -> float:
    """Return the time from a node's last message until it is declared dead, if others confirm the suspicion."""
    return profile.silence_ms + profile.ping_ms + profile.suspicion_ms * max(1.0, math.log10(members))


# --- cluster size -----------------------------------------------------------------------------------------------------


async def idle_percent(group: ProcessGroup, seconds: float) -> float:
    """Return the CPU time of an idle node during the next `seconds`, in percent of a core."""
    before_s, began = await group.cpu_s(), time.monotonic()
    await asyncio.sleep(seconds)
    return 100 * (await group.cpu_s() - before_s) / (time.monotonic() - began) / len(group.children)


async def measure_sizes(plan: Plan, profile: str, sizes: Sequence[int], settle_s: float, report: Report) -> None:
    """Grow a cluster to each size, and measure how long that takes and what the idle nodes then cost."""
    async with process_group(profile) as alone, process_group(profile) as group:
        await alone.add("alone")
        await alone.wait_for_agreement()
        for size in sorted(set(sizes)):
            agreement = column(f"agreement, {len(group.children)} to {size} nodes", "cpu time per core", "s")
            idle = column(f"idle cpu, {size} nodes", "single node", "% of a core")
            report.measures += [agreement, idle]
            running = list(group.children)
            for number in range(len(running), size):
                await group.add(f"node-{number}")
            await asyncio.gather(*(child.wait_for_members(len(running)) for child in running))
            before_s, began = sum(child.status["cpu_s"] for child in group.children), time.monotonic()
            agreement.subject.append(await group.wait_for_agreement() - began)
            agreement.baseline.append((await group.cpu_s() - before_s) / (os.cpu_count() or 1))
            await asyncio.sleep(settle_s)
            percent, percent_alone = await asyncio.gather(
                idle_percent(group, plan.seconds), idle_percent(alone, plan.seconds)
            )
            idle.subject.append(percent)
            idle.baseline.append(percent_alone)
            report.count("nodes that saw no death", size, sum(not child.died_at for child in group.children))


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


def measure_traffic(profile: str, sizes: Sequence[int], report: Report) -> None:
    """Compare the cost of single events at each size with their cost in a small cluster."""
    baseline = count_traffic(TRAFFIC_BASELINE, profile)
    for size in sizes:
        for (event, unit), cost in count_traffic(size, profile).items():
            name, against = f"{event}, {size} simulated", f"{TRAFFIC_BASELINE} simulated"
            report.measures.append(Measure(name, against, unit, [cost], [baseline[event, unit]]))


# --- measurements -----------------------------------------------------------------------------------------------------


async def measure_all(
    plan: Plan, quick: bool, profile: str, parts: Sequence[str], sizes: Sequence[int] | None, report: Report
) -> None:
    """Run the selected parts in order. Without `sizes`, each part uses its own."""
    if "kill" in parts:
        await measure_deaths(profile, signal.SIGKILL, plan.repeats, report)
    if "stop" in parts:
        await measure_deaths(profile, signal.SIGSTOP, 1 if quick else STOPS, report)
    if "size" in parts:
        sizes_to_start = sizes or (QUICK_SIZES if quick else SIZES)
        await measure_sizes(plan, profile, sizes_to_start, 1.0 if quick else IDLE_AFTER_S, report)
    if "sim" in parts:
        for nodes, rounds in {50: 1}.items() if quick else SIMULATED.items():
            await measure_convergence(profile, nodes, rounds, report)
    if "traffic" in parts:
        simulated = [size for size in sizes or () if size >= TRAFFIC_BASELINE]
        measure_traffic(profile, simulated if sizes else QUICK_TRAFFIC_SIZES if quick else TRAFFIC_SIZES, report)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument("--profile", choices=PROFILES, help="timing profile; default: lan, or fast with --quick")
    arg_parser.add_argument(
        "--only", action="append", choices=PARTS, help="run only this part (repeatable); default: all"
    )
    arg_parser.add_argument(
        "--nodes",
        action="append",
        type=int,
        help="a cluster size (repeatable); default: 4, 10, 20, 40; for traffic: 10, 50, 100",
    )
    arg_parser.add_argument("--child", metavar="NAME", help="internal: run a node with this name")
    args = arg_parser.parse_args(argv)
    plan, profile = plan_from_args(args), args.profile or ("fast" if args.quick else "lan")
    if args.child is not None:
        asyncio.run(run_child(args.child, profile))
        return 0
    parts: list[str] = args.only or list(PARTS)
    sizes: list[int] = args.nodes or list(QUICK_SIZES if args.quick else SIZES)
    if min(sizes) < 1:
        arg_parser.error("--nodes must be at least 1")
    if args.nodes and "traffic" in (args.only or ()) and min(sizes) < TRAFFIC_BASELINE:
        arg_parser.error(f"--nodes must be at least {TRAFFIC_BASELINE} for the traffic")
    options = {"nodes": sizes, "repeats": plan.repeats, "seconds": plan.seconds, "profile": profile, "only": parts}
    report = Report("members: failure detection time and the cost of a large cluster", options)
    return run(measure_all(plan, args.quick, profile, parts, args.nodes, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
