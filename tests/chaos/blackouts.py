"""Kill all nodes at once, repeatedly and under load, and restart them from the same journals.

    python -m tests.chaos.blackouts [--rounds n] [--nodes n] [--durability level] [--seed n] [--profile name]

The nodes are `zhero run` processes. Clients enqueue continuously and wait for some of the results. Each round sends
SIGKILL to every node at a random moment, restarts the nodes in random order, and waits until the cluster is healthy.
The journals are kept across rounds.

At the end, the logs (`run_log.py`) must show that no job was lost, that only killed runs were repeated, and that no job
ran again after a client had received its result.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import sys
import time
from dataclasses import dataclass, field

import zhero
from zhero.core.limits import PROFILES

from .herd import Failed, Patience, verdict, workplace
from .rolling import CLIENTS, LOOK_S, PAUSE_S, Rolling
from .run_log import Fault, Reader, judge

NODES = 3
LOADED_S = (0.3, 2.0)
"""Range of the time under load before the next blackout, which also waits until a client has received a result."""
APART_S = 0.5
"""Maximum time between the starts of two nodes."""
RESULT_S = 5.0
SOON_S = 0.5
LATEST_COUNT = 10
"""Number of most recently accepted jobs whose results are awaited, if they are due within `SOON_S`."""


@dataclass(slots=True)
class Darkened:
    """The result of a blackout trial.

    Attributes:
        result_count: The number of jobs whose result a client received.
        recovery_s: The longest time until the cluster was healthy again.
    """

    rounds: int = 0
    accepted: int = 0
    repeated: int = 0
    heard: int = 0
    mended_s: float = 0.0
    wrong: list[str] = field(default_factory=list[str])

    def line(self) -> str:
        """Return a one-line summary."""
        came = f"{self.accepted} accepted, {self.repeated} killed runs repeated, {self.heard} results received"
        return f"{self.rounds} rounds: {came}, longest recovery {self.mended_s:.1f} s; " + (
            "; ".join(self.wrong) or "0 lost, 0 finished jobs repeated"
        )


async def listen(of: Rolling, book: Reader, heard: dict[str, float], enough: asyncio.Event) -> None:
    """Keep waiting for the results of the newest jobs that are due soon, and record when each result arrives."""

    async def one_of(one: zhero.Client, job: str) -> None:
        with contextlib.suppress(zhero.ZheroError, TimeoutError):
            await one.result(job, timeout=RESULT_S)
            heard[job] = time.monotonic()

    while not enough.is_set():
        with contextlib.suppress(zhero.ZheroError, TimeoutError):
            async with of.client() as one:
                while not enough.is_set():
                    book.read()
                    latest = [it for it in list(book.accepted.values())[-LATEST_COUNT:] if it.job not in heard]
                    await asyncio.gather(*(one_of(one, it.job) for it in latest if it.run_in_s <= SOON_S))
                    await asyncio.sleep(PAUSE_S)
        await asyncio.sleep(PAUSE_S)


async def hear_more(heard: dict[str, float], than: int) -> None:
    """Wait until more than `count` results have been received.

    Raises:
        TrialFailed: The timeout expired.
    """
    patience = Patience()
    while len(heard) <= than:
        if patience.is_over():
            raise Failed("clients no longer receive results")
        await asyncio.sleep(LOOK_S)


async def darken(
    rounds: int,
    seed: int = 1,
    profile: str = "fast",
    *,
    nodes: int = NODES,
    durability: str = "power",
    loud: bool = False,
) -> Darkened:
    """Kill and restart all nodes `rounds` times.

    Raises:
        TrialFailed: A node exited unexpectedly, the cluster did not recover, or no client received a result.
    """
    chance, done, faults = random.Random(seed), Darkened(), dict[str, list[Fault]]()
    heard: dict[str, float] = {}
    enough = asyncio.Event()
    with workplace("blackouts", done) as folder:
        it, tasks = Rolling(folder, profile, durability=durability), list[asyncio.Task[None]]()
        try:
            for number in range(nodes):
                await it.start(number)
            await it.whole(nodes)
            tasks = [asyncio.create_task(it.enqueue(number)) for number in range(CLIENTS)]
            tasks.append(asyncio.create_task(listen(it, Reader(folder), heard, enough)))
            for _ in range(rounds):
                count = len(heard)
                await asyncio.sleep(chance.uniform(*LOADED_S))
                await hear_more(heard, count)
                began_s = time.monotonic()
                faults.update({name: [Fault(began_s)] for name in await it.kill_all()})
                for number in chance.sample(range(nodes), nodes):
                    await it.start(number)
                    await asyncio.sleep(chance.uniform(0, APART_S))
                await it.whole(nodes)
                done.rounds += 1
                done.mended_s = max(done.mended_s, time.monotonic() - began_s)
                if loud:
                    print(f"round {done.rounds}: healthy after {time.monotonic() - began_s:.1f} s", flush=True)
            it.end_load()
            enough.set()
            await asyncio.gather(*tasks)
            book = Reader(folder)
            patience = Patience()
            while book.read().missing and not patience.is_over():
                await asyncio.sleep(LOOK_S)
        finally:
            it.end_load()
            enough.set()
            await asyncio.gather(*tasks, return_exceptions=True)
            await it.close()
        judgement = judge(book, faults, enqueuers_faulted=True)
        done.accepted, done.repeated, done.heard = judgement.accepted, judgement.repeated, len(heard)
        done.wrong = judgement.wrong
        again = [job for job, at_s in heard.items() if any(run.at_s > at_s for run in book.runs[job])]
        if again:
            done.wrong.append(f"repeated after finishing: {len(again)}, first {again[0]}")
    return done


def main() -> int:
    """Run the trial and return the exit code."""
    assert __doc__ is not None
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos.blackouts",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--durability", choices=("process", "power"), default="power")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--profile", choices=PROFILES, default="fast")
    args = parser.parse_args()
    return verdict(
        darken(args.rounds, args.seed, args.profile, nodes=args.nodes, durability=args.durability, loud=True)
    )


if __name__ == "__main__":
    sys.exit(main())
