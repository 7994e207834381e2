"""For a while no pod runs jobs, or no pod runs at all."""

import time
from functools import partial

from .known import state_is_lost, work_is_duplicated
from .scenario import launch_stores, manifest, scenario, stateful, web

outage = partial(scenario, platforms=("pods",), gap_s=90)

NO_VOLUME = state_is_lost("no pod has a volume, so nothing keeps the jobs while no pod runs")
NO_WAIT = state_is_lost("the last pod trusts a journal that vanishes with it, and does not wait for a successor")
ALONE = "restarted pods each work alone from their journals while the service name is out of date"


@outage("recreate", manifest(3))
@outage("recreate-no-volumes", web(3), known=NO_VOLUME)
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


@outage("single-evicted", web(1), without=("send_export",), known=NO_WAIT)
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
@outage("stateful-crash-stale-dns", stateful, dns_delay_s=15, known=work_is_duplicated(ALONE))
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
