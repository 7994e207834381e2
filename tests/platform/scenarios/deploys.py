"""Deploys and scaling. Nothing here is a fault, so every guarantee holds."""

import time

from ..rig.pods import ipv6_unavailable
from ..rig.waiting import wait_for
from .scenario import NEW_LIMITS, manifest, roll, scenario, web

HISTORY_DRAIN_S = 15
"""The history moves only until `drain_timeout`. On a busy machine, it needs more than the rig's short drain."""


def split(cluster):
    """Start web instances that run no jobs, and separate workers."""
    web_instances = [cluster.launch(ZHERO_WORKERS="0") for _ in range(2)]
    cluster.wait_ready(web_instances + [cluster.launch("worker") for _ in range(2)])


@scenario("steady", web(2), platforms=("host", "pods"))
def steady(cluster):
    """Nothing happens."""
    time.sleep(3)


@scenario("rolling", web(3), keeps_history=True, drain_s=HISTORY_DRAIN_S)
@scenario("rolling-outbox", web(3), env={"SHOP_OUTBOX": "1"})
@scenario("rolling-latency", web(3), platforms=("pods",), round_trip_ms=30)
@scenario("rolling-ipv6", web(3), platforms=("pods",), server="uvicorn", ipv6=True, unavailable=ipv6_unavailable)
def rolling(cluster):
    """Three instances are replaced, with one extra and one unavailable at a time."""
    roll(cluster, surge=1, unavailable=1)


@scenario("rolling-stores", manifest(2), platforms=("pods",), round_trip_ms=30)
def rolling_stores(cluster):
    """The whole example manifest gets a new image: the web pods are replaced, and then each store in turn."""
    roll(cluster, surge=1, unavailable=0)
    for store in reversed(cluster.live("store")):
        cluster.stop([store])
        cluster.start(1, "store", **store.options | NEW_LIMITS)


@scenario("rolling-surge", web(3), server="gunicorn-sync")
def rolling_surge(cluster):
    """All new instances start at once, and an old one stops for each that becomes ready."""
    roll(cluster, surge=3, unavailable=0)


@scenario("blue-green", web(2), server="uvicorn", keeps_history=True, drain_s=HISTORY_DRAIN_S)
def blue_green(cluster):
    """A second set of instances starts, then all old ones stop at once."""
    old = cluster.live()
    cluster.start(len(old), **NEW_LIMITS)
    time.sleep(2)
    cluster.stop(old)


@scenario("single", web(1), server="gunicorn-sync")
def single(cluster):
    """The only instance is replaced by one that starts first."""
    roll(cluster, surge=1, unavailable=0)


@scenario("autoscale", web(2), server="zhero-run")
def autoscale(cluster):
    """The number of instances goes from 2 to 5, to 2 and to 1."""
    cluster.start(3)
    time.sleep(2)
    cluster.terminate(cluster.live()[2:])
    time.sleep(3)
    cluster.stop(cluster.live()[:1])


@scenario("drain", web(4), server="uvicorn")
def drain(cluster):
    """A machine is drained: two of four instances stop at once, and two new ones start."""
    cluster.terminate(cluster.live()[:2])
    cluster.start(2)


@scenario("split-rolling", split)
def split_rolling(cluster):
    """Web instances and separate workers are replaced at the same time."""
    roll(cluster, surge=1, unavailable=0, roles=("web", "worker"))


@scenario(
    "split-zero", split, without=("send_for_result",), gap_s=60, warnings=(r"^! (task missing|queue not served) ",)
)
def split_zero(cluster):
    """All workers stop while the web instances keep accepting jobs. New workers start later."""
    cluster.stop(cluster.live("worker"))
    time.sleep(3)
    cluster.start(2, "worker")


@scenario("versions", web(2), warnings=(r"^! task definitions differ task=(versioned|unversioned|retimed_tick)",))
def versions(cluster):
    """Old and new code run side by side. The new code passes a new argument, and shortens two schedules."""
    old = cluster.live()
    cluster.start(2, SHOP_VERSION="2", **NEW_LIMITS)
    time.sleep(5)
    cluster.stop(old)


@scenario("visitors", web(3))
def visitors(cluster):
    """Short-lived clients and nodes enqueue jobs and exit, while the service name still lists a removed instance."""
    cluster.platform.freeze_names()
    cluster.stop(cluster.live()[-1:])
    for _ in range(2):
        group = [cluster.launch("visitor", server=server) for server in ("visiting-client", "visiting-node")]
        for visitor in group:
            wait_for(
                f"{visitor.name} to start",
                lambda visitor=visitor: cluster.processes(visitor) or visitor.exit_code is not None,
            )
            cluster.announce_stop(cluster.processes(visitor))
        for visitor in group:
            wait_for(f"{visitor.name} to exit", lambda visitor=visitor: visitor.exit_code is not None)
            cluster.platform.disconnect(visitor.placement)
            if visitor.exit_code:
                cluster.record("error", request=visitor.name, error=f"exit code {visitor.exit_code}")
