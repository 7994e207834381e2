"""Run mixed jobs while gunicorn recycles its workers, and check that the memory of a permanent node levels off.

    python -m tests.chaos.recycling [--jobs n]

The permanent node is `zhero run`. It is the owner, and takes over the results and failed jobs of each worker that
leaves. Results expire after 60 seconds, ids after `ID_TTL_S`, and each shard keeps a limited number of failed jobs.
The node is sampled as in `steady.py`, and every job must run exactly once.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
import time
import urllib.request
from collections import Counter
from pathlib import Path

from tests.support.ports import free_port
from tests.support.run_log import RUN_LOG, EventReader
from tests.support.supervisor import ROOT, Process
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

from .steady import BOUNDS, sample_usage

JOBS_PER_REQUEST = 20
REQUESTS_PER_WORKER = 50
SAMPLES_COUNT = 60
BACKLOG_MAX_COUNT = 1_000
ID_TTL_S = 60


@contextlib.contextmanager
def running(folder: Path, name: str, *arguments: str):
    variables = environment(folder) | {"ZHERO_CLUSTER": "recycling", "ZHERO_ID_TTL": str(ID_TTL_S)}
    variables["PYTHONPATH"] = str(ROOT)
    with Process(
        name, [sys.executable, "-m", name, *arguments], folder / f"{name}.log", cwd=folder, env=variables
    ) as process:
        yield process
        process.signal(signal.SIGTERM)
        process.popen.wait()


def run(folder: Path, jobs_count: int) -> list[str]:
    """Run the trial, and return its problems."""
    shutil.copy(Path(__file__).with_name("recycled_site.py"), folder / "shop.py")
    port, samples, started_at = free_port(), [], time.monotonic()
    recycling = f"--max-requests {REQUESTS_PER_WORKER} --max-requests-jitter {REQUESTS_PER_WORKER // 2}"
    server = f"--bind 127.0.0.1:{port} --workers 2 {recycling} shop:create_app()"
    events, counts = EventReader(folder / RUN_LOG), Counter[int]()

    def runs() -> Counter[int]:
        counts.update(event.number for event in events.read_new())
        return counts

    with running(folder, "zhero", "run", "--tasks", "shop.py") as node:
        until_sync(lambda: "owner elected" in node.output)
        with running(folder, "gunicorn", *server.split()) as gunicorn:
            until_sync(lambda: "Listening" in gunicorn.output)
            for first in range(0, jobs_count, JOBS_PER_REQUEST):
                urllib.request.urlopen(f"http://127.0.0.1:{port}/?{first}", timeout=TIMEOUT_S).close()
                if first % BACKLOG_MAX_COUNT == 0:
                    until_sync(lambda first=first: runs().total() >= first - BACKLOG_MAX_COUNT)
                if first >= len(samples) * jobs_count / SAMPLES_COUNT:
                    samples.append(sample_usage(node.popen.pid, []))
                    usage = " ".join(f"{name}={samples[-1][name]:.0f}" for name in ("memory", "descriptors", "threads"))
                    print(
                        f"{time.monotonic() - started_at:4.0f} s jobs={first} pid={node.popen.pid} {usage}", flush=True
                    )
            until_sync(lambda: len(runs()) == jobs_count)
    print(f"workers: {gunicorn.output.count('Booting worker')}")
    problems = [f"job {number} ran {count} times" for number, count in runs().items() if count > 1]
    middle, last = samples[len(samples) // 3 : -len(samples) // 3], samples[-len(samples) // 3 :]
    for name in ("memory", "descriptors", "threads"):
        growth = min(sample[name] for sample in last) - min(sample[name] for sample in middle)
        if growth > BOUNDS[name]:
            problems.append(f"{name} grew by {growth:.1f}")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=200_000)
    jobs_count = parser.parse_args().jobs // JOBS_PER_REQUEST * JOBS_PER_REQUEST
    folder = Path(tempfile.mkdtemp(prefix="zhero-recycling-"))
    if problems := run(folder, jobs_count):
        print(*problems[:20], f"the logs are in {folder}", sep="\n")
    else:
        shutil.rmtree(folder)
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
