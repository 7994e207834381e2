"""For a while no pod runs jobs, or no pod runs at all."""

import time
from functools import partial

from ..findings import Known
from .known import state_is_lost
from .scenario import launch_stores, manifest, scenario, stateful, web

outage = partial(scenario, platforms=("pods",), gap_s=90, warnings=(r"^! waiting for a successor",))

NO_VOLUME = state_is_lost("no pod has a volume, so nothing keeps the jobs while no pod runs")


@outage("recreate", manifest(3))
@outage("recreate-no-volumes", web(3), loss=True, known=NO_VOLUME)
def recreate(cluster):
    """All web pods stop, then new ones start."""
    cluster.stop(cluster.live("web"))
    cluster.start(3)


@outage("zero", manifest(2))
def zero(cluster):
    """The web pods are scaled to zero and back. The two stores stay."""
    cluster.stop(cluster.live("web"))
    time.sleep(5)
    cluster.start(2)


# The wait for a successor ends with the drain, so this scenario needs the default drain_timeout.
@outage("single-evicted", web(1), without=("send_export",), drain_s=25)
def single_evicted(cluster):
    """The only pod is evicted, and its replacement starts eight seconds later."""
    cluster.terminate(cluster.live())
    time.sleep(8)
    cluster.start()


@outage("stateful-restart", stateful)
def stateful_restart(cluster):
    """All pods stop and return with their volumes, at new addresses."""
    cluster.stop(cluster.live())
    stateful(cluster)
    time.sleep(3)


@outage("stateful-crash", stateful)
@outage("stateful-crash-stale-dns", stateful, dns_delay_s=15)
def stateful_crash(cluster):
    """All machines disappear, and the pods return with their volumes, at new addresses."""
    cluster.lose(cluster.live())
    stateful(cluster)
    time.sleep(10)


@outage("stateful-crash-stores", manifest(2), dns_delay_s=15)
def stores_crash(cluster):
    """All machines disappear. Only the stores return with their data, and the service name is 15 s out of date."""
    cluster.lose(cluster.live())
    cluster.wait_ready([cluster.launch(), cluster.launch(), *launch_stores(cluster)])
    time.sleep(5)


NO_RESULTS = tuple(
    Known(kind, "a chat has finished before the export, which has no results", "read_chat .*JobNotFound")
    for kind in ("dead-letter", "alarm")
)


@outage("restore", manifest(2), known=NO_RESULTS)
def restore(cluster):
    """The web pods stop, the stores are exported and then lost with their volumes, and new stores import the file."""
    file = str(cluster.folder / "jobs.jsonl")
    cluster.stop(cluster.live("web"))  # A job that ran after the export would run again.
    cluster.run_command("export", file)
    cluster.lose(cluster.live())
    cluster.wait_ready(launch_stores(cluster, volume="new-store"))
    cluster.run_command("import", file)
    cluster.start(2)
