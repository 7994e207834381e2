"""For a while no pod runs at all."""

import time
from functools import partial

from .known import state_is_lost, work_is_duplicated
from .scenario import scenario, stateful, web

outage = partial(scenario, platforms=("pods",), gap_s=90)

NO_VOLUME = state_is_lost("no pod has a volume, so nothing keeps the jobs while no pod runs")
NO_WAIT = state_is_lost("the last pod trusts a journal that vanishes with it, and does not wait for a successor")
ALONE = "restarted pods each work alone from their journals while the service name is out of date"


@outage("recreate", web(3), known=NO_VOLUME)
def recreate(cluster):
    """All pods stop, then new ones start. None has a volume."""
    cluster.stop(cluster.live())
    cluster.start(3)


@outage("zero", web(2), known=NO_VOLUME)
def zero(cluster):
    """The deployment is scaled to zero and back."""
    cluster.stop(cluster.live())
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
