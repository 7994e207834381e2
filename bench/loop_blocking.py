"""Measure how long a node blocks the application's event loop when many jobs are waiting.

Each round starts processes with one node each and enqueues `--jobs` jobs that no node runs. The `ready` and `delayed`
jobs are in a node's own shard. The owner's delayed shard has those of the kinds `client` (delayed, from a client) and
`named` (delayed, with ids chosen by the caller). Each row is the longest stall of one process in one step:

- `fill`: a single node accepts all jobs, 1,000 per call (`named`: one per call).
- `join`: a second node joins and receives replicas. Measured on the primary, and on the new node once it has started.
- `list`: the second node lists all jobs. Measured on the primary and on the caller.
- `kill`: the primary gets SIGKILL. Measured on the successor.
- `recovery`: the successor opens the journal of the dead primary, and merges it. Not with `--separate`.
- `stop`: a third node joins and the second one shuts down. Measured on the leaving node and on its successor.
- `due`: all jobs become due at the same time.

The nodes have journals and a history, as by default. The baseline is the event loop of a process without a node,
measured at the same time. Each step has a second row, which leaves out the passes of Python's garbage collector. Two
more rows have the longest call of a caller in that process, which enqueues a job every 10 ms (see `probes.py`). The
nodes share their data directory. With `--separate`, each has its own, as on several hosts.

Further rounds run jobs with large arguments and results beside small jobs; see `large_payloads.py`.

    python -m bench.loop_blocking [--quick] [--json] [--jobs n]... [--million] [--repeats n] [--cpu] [--where]
    python -m bench.loop_blocking --kind KIND... [--separate] [--jobs n]... [--repeats n] [--cpu] [--where]
    python -m bench.loop_blocking --payload MIB [--repeats n] [--cpu] [--where]
"""

import asyncio
import logging
import os
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import zhero

from . import jobs, large_payloads, probes
from .jobs import BATCH, TO
from .measure import Measure, Plan, Report, column, make_parser, plan_from_args, run
from .processes import Child, resident_bytes, start, within
from .stall_monitor import StallMonitor

PLAN = Plan(jobs=100_000, repeats=3, seconds=600)
QUICK = Plan(jobs=10_000, repeats=1, seconds=60)
MILLION = 1_000_000
PAYLOADS_MIB = (16, 128)
QUICK_PAYLOAD_MIB = 4
DAY_S = 86_400.0
KINDS = ("ready", "delayed", "client", "named", "due")
CLUSTER = "bench-guest"
WITHOUT_GC = ", without gc"
FILL_S = 30e-6
"""Upper estimate of the time to enqueue one job."""
STEP_MAX_S = 900.0
SETTLE_S = 0.3
"""Time for which monitoring continues after a step, to include the work that the step deferred."""
ROWS = (
    "fill",
    "join, primary",
    "join, new node",
    "list, primary",
    "list, caller",
    "kill, successor",
    "recovery, successor",
    "stop, leaving node",
    "stop, successor",
)


# --- child process ----------------------------------------------------------------------------------------------------


async def fill(node: zhero.Node, kind: str, count: int) -> None:
    """Enqueue `count` jobs of the given kind."""
    task = jobs.on_loop.options(run_in=DAY_S)
    if kind == "named":
        for number in range(count):
            await node.enqueue(task, {"to": TO, "number": number}, id=f"reminder-{number}")
        return
    if kind == "client":
        async with zhero.Client(CLUSTER, runtime_dir=node.settings.runtime_dir, timeout=STEP_MAX_S) as client:
            await enqueue_batches(client, task, count)
        return
    if kind == "ready":
        task = jobs.on_loop
    elif kind == "due":
        task = jobs.on_loop.options(run_at=datetime.now(UTC) + timedelta(seconds=1 + count * FILL_S))
    await enqueue_batches(node, task, count)


async def enqueue_batches(hub: zhero.Node | zhero.Client, task: zhero.Task, count: int) -> None:
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        await hub.enqueue_many(task, [{"to": TO, "number": number} for number in numbers])


async def wait_until_due(node: zhero.Node, count: int) -> None:
    """Wait until `count` jobs are ready."""
    while (await node.status()).queues["global"] < count:
        await asyncio.sleep(0.01)


async def wait_until_replicated(node: zhero.Node) -> None:
    """Wait until another member has joined and holds replicas of all jobs."""
    while True:
        members = [member for member in node.members() if member.standing == "alive"]
        if len(members) > 1 and not any(member.degraded for member in members if member.is_me):
            return
        await asyncio.sleep(0.01)


async def wait_for_takeover(events: zhero.Events, count: int) -> None:
    """Wait until this node has taken over a shard with at least `count` jobs."""
    async for event in events:
        if isinstance(event, zhero.NodeEvent) and event.kind == "took_over" and (event.jobs or 0) >= count:
            return


async def wait_for_recovery(node: zhero.Node) -> None:
    """Wait until this node is the only member, and has removed the other journals of its data directory."""
    while len(node.members()) > 1 or len(list(Path.cwd().rglob("journal.sqlite"))) > 1:
        await asyncio.sleep(0.1)


async def run_child(folder: Path, args: Any) -> None:
    """Run a monitored process, with a node unless `--bare` is given."""
    loop, commands = asyncio.get_running_loop(), asyncio.Queue[list[str]]()
    loop.add_reader(sys.stdin, lambda: commands.put_nowait(sys.stdin.readline().split()))
    monitor = StallMonitor(cpu=args.cpu, where=args.where)
    if args.role:
        await large_payloads.run_child(folder, args.role, monitor)
        return
    with monitor.watching():
        if args.bare:
            await serve(None, commands, monitor)
            return
        project = Path(tempfile.mkdtemp(dir=folder)) if args.separate else folder
        (project / "pyproject.toml").touch()
        os.chdir(project)  # The default journals are in the project's directory.
        del os.environ["ZHERO_DATA_DIR"]  # The other benchmarks turn the default journal off.
        node = zhero.Node(
            [jobs.on_loop, probes.probe], workers=0, cluster=CLUSTER, runtime_dir=folder / "run", max_jobs=4 * MILLION
        )
        async with node:
            await serve(node, commands, monitor)


async def serve(node: zhero.Node | None, commands: asyncio.Queue[list[str]], monitor: StallMonitor) -> None:
    """Run the commands on stdin until it closes, and reply to each with the longest stall so far."""
    monitor.begin()
    Child.send_reply({})
    events: zhero.Events | None = None
    listed: zhero.JobViews | None = None
    callers: probes.EnqueueProbes | None = None
    while line := await commands.get():
        command, *rest = line
        found = 0
        match node, command:
            case None, _:
                pass
            case _, "fill":
                await fill(node, rest[0], int(rest[1]))
            case _, "due":
                await wait_until_due(node, int(rest[0]))
            case _, "copied":
                await wait_until_replicated(node)
            case _, "list":
                listed = await node.all_jobs(jobs.on_loop)
                found = len(listed)
            case _, "probe":
                callers = probes.EnqueueProbes(node)
            case _, "memory":
                found = resident_bytes()
            case _, "listen":
                events = node.events()
            case _, "taken":
                assert events is not None
                await wait_for_takeover(events, int(rest[0]))
            case _, "recovered":
                await wait_for_recovery(node)
            case _, "count":
                found = (await node.all_jobs(jobs.on_loop, limit=1)).total
            case _, "stop":
                if callers is not None:
                    await callers.stop()
                    callers = None
                await node.aclose(drain_timeout=STEP_MAX_S)
            case _:
                pass  # Other commands only read or reset the monitor.
        if command == "begin":
            listed = None  # Freeing a listing is the work of the application, so it is outside all steps.
            monitor.begin()
            if callers is not None:
                callers.begin()
        waits_ms = {} if callers is None else callers.longest_ms()
        Child.send_reply({"found": found, **monitor.snapshot(), **waits_ms})
    if callers is not None:
        await callers.stop()


# --- parent process ---------------------------------------------------------------------------------------------------


class Steps:
    """The steps of one round and the stalls measured in them."""

    def __init__(self, kind: str, count: int, folder: str, options: Sequence[str], report: Report) -> None:
        self._kind = kind
        self._count = count
        self._options = options
        self._folder = folder
        self._report = report
        self._children: list[Child] = []
        # For each row: the child's reply, and the stall of the bare loop in milliseconds.
        self.stalls: dict[str, tuple[dict[str, Any], float]] = {}

    async def start(self, *options: str) -> Child:
        """Start a child process and wait until it is ready."""
        child = await start("bench.loop_blocking", "--child", self._folder, *self._options, *options)
        self._children.append(child)
        await within(child.receive(), "a process did not start")
        return child

    async def start_with_callers(self) -> Child:
        """Start a child process with a node, in which callers keep enqueueing jobs."""
        child = await self.start()
        await child.ask("probe")
        return child

    async def end(self) -> None:
        """Stop all child processes."""
        for child in self._children:
            await child.end()

    async def step(
        self, name: str, command: str, actor: Child, watched: dict[str, Child], *, fresh: bool = True
    ) -> None:
        """Send a command to one child and record the stalls of the `watched` children while it runs.

        If `fresh` is false, the step began earlier and the monitors are not reset.
        """
        if fresh:
            await self.begin(*watched.values())
        found = (await actor.ask(command, STEP_MAX_S))["found"]
        if command in ("list", "count"):
            self._report.count(f"jobs after {name}", self._count, found)
        await asyncio.sleep(SETTLE_S)
        bare_ms = (await self._bare.ask("report"))["ms"]
        for role, child in watched.items():
            self.stalls[f"{name}, {role}" if role else name] = await child.ask("report", STEP_MAX_S), bare_ms

    async def begin(self, *watched: Child) -> None:
        """Reset the monitors of the given children and of the baseline process."""
        for child in (self._bare, *watched):
            await child.ask("begin")

    async def run(self) -> None:
        """Run all steps in order."""
        self._bare = await self.start("--bare")
        if self._kind == "due":
            first = await self.start()
            await first.ask(f"fill due {self._count}", STEP_MAX_S)
            await self.step("due", f"due {self._count}", first, {"": first})
            return
        first = await self.start_with_callers()
        await self.step("fill", f"fill {self._kind} {self._count}", first, {"": first})
        await self.begin(first)
        second = await self.start_with_callers()
        await self.step("join", "copied", first, {"primary": first, "new node": second}, fresh=False)
        await self.step("list", "list", second, {"primary": first, "caller": second})
        await second.ask("listen")
        await self.begin(second)
        self._children.remove(first)
        await first.kill()
        await self.step("kill", f"taken {self._count}", second, {"successor": second}, fresh=False)
        if "--separate" not in self._options:
            await self.step("recovery", "recovered", second, {"successor": second})
        third = await self.start_with_callers()
        await second.ask("copied", STEP_MAX_S)
        await self.step("stop", "stop", second, {"leaving node": second, "successor": third})
        self._report.count("jobs after stop", self._count, (await third.ask("count"))["found"])


async def measure_all(
    plan: Plan,
    sizes: Sequence[int],
    kinds: Sequence[str],
    payloads_mib: Sequence[int],
    options: Sequence[str],
    report: Report,
) -> None:
    """Run the planned rounds for each queue size and kind of job, and for each payload size."""
    for count in sizes:
        for kind in kinds:
            suffixes = ["", WITHOUT_GC, *[f", {call}" for call in probes.KINDS]]
            names = [row + suffix for row in ("due", *ROWS) for suffix in suffixes]
            rows = {row: column(f"{count:,} {kind}: {row}", "bare loop", "ms") for row in names}
            for _ in range(plan.repeats):
                await measure(kind, count, options, rows, report)
            report.measures += [row for row in rows.values() if row.subject]  # Not every process has every row.
    for size_mib in payloads_mib:
        await large_payloads.measure_payloads(size_mib, plan.repeats, options, report)


async def measure(kind: str, count: int, options: Sequence[str], rows: dict[str, Measure], report: Report) -> None:
    """Run one round and add its stalls to `rows`."""
    with tempfile.TemporaryDirectory(prefix="zhero-bench-") as folder:
        steps = Steps(kind, count, folder, options, report)
        try:
            await steps.run()
        finally:
            await steps.end()
    for row, (reply, bare_ms) in steps.stalls.items():
        waits_ms = [(f"{row}, {call}", reply[call]) for call in probes.KINDS if call in reply]
        for name, stall_ms in ((row, reply["ms"]), (row + WITHOUT_GC, reply["without_gc_ms"]), *waits_ms):
            rows[name].subject.append(max(stall_ms, 0.001))
            rows[name].baseline.append(max(bare_ms, 0.001))
        if reply["where"]:
            print(
                f"{rows[row].name}: {reply['ms']:.1f} ms, without gc {reply['without_gc_ms']:.1f} ms",
                *reply["where"],
                sep="\n    ",
                file=sys.stderr,
            )


def main(argv: Sequence[str] | None = None) -> int:
    """Run the benchmark, print its report and return the exit code."""
    assert __doc__ is not None
    arg_parser = make_parser(__doc__, PLAN, QUICK)
    arg_parser.add_argument(
        "--million", action="store_true", help="also measure a million jobs (takes minutes and 4 GB)"
    )
    arg_parser.add_argument("--kind", choices=KINDS, nargs="+", help="measure only these kinds of job, and no payloads")
    arg_parser.add_argument("--separate", action="store_true", help="give each node its own data directory")
    arg_parser.add_argument("--payload", type=int, metavar="MIB", help="measure only payloads of this size")
    arg_parser.add_argument("--cpu", action="store_true", help="measure the loop thread's CPU time; for a busy machine")
    arg_parser.add_argument("--where", action="store_true", help="also print the calls that blocked the loop")
    arg_parser.add_argument("--child", type=Path, metavar="FOLDER", help="internal: run as a monitored process")
    arg_parser.add_argument("--bare", action="store_true", help="internal: run that process without a node")
    arg_parser.add_argument("--role", help="internal: run that process as a node with large payloads")
    args = arg_parser.parse_args(argv)
    logging.getLogger("zhero").setLevel(logging.ERROR)
    if args.child is not None:
        asyncio.run(run_child(args.child, args))
        return 0
    plan = plan_from_args(args)
    sizes = [plan.jobs] if args.jobs or args.quick else [QUICK.jobs, plan.jobs]
    sizes += [MILLION] if args.million else []
    payloads_mib = [QUICK_PAYLOAD_MIB] if args.quick else [*PAYLOADS_MIB]
    kinds: Sequence[str] = KINDS
    if args.kind:
        kinds, payloads_mib = args.kind, []
    if args.payload:
        sizes, payloads_mib = [], [args.payload]
    options = [f"--{name}" for name in ("cpu", "where", "separate") if getattr(args, name)]
    report = Report(
        "loop blocking: the longest stall of the event loop",
        {**asdict(plan), "sizes": sizes, "cpu": args.cpu, "separate": args.separate},
    )
    return run(measure_all(plan, sizes, kinds, payloads_mib, options, report), report, args.json)


if __name__ == "__main__":
    sys.exit(main())
