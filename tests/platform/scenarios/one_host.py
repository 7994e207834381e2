"""The usual ways to replace the workers of a web server on one host."""

import importlib.util
import shutil
import time
from functools import partial

from ..rig.servers import PROGRAMS, SERVERS
from ..rig.waiting import wait_for
from .scenario import NEW_LIMITS, scenario, web

on_host = partial(scenario, platforms=("host",))
WITH_WORKERS = tuple(name for name, server in SERVERS.items() if server.has_workers)
RECYCLE_AFTER_REQUESTS = 40


@on_host("reload", web(1, workers=3), server="gunicorn-sync", servers=WITH_WORKERS)
def reload(cluster):
    """SIGHUP replaces all workers, three times, so that one long job is interrupted by three deploys."""
    for _ in range(3):
        cluster.reload(cluster.live()[0])


def recycling(cluster):
    option, count = PROGRAMS[cluster.server].recycle_option, str(RECYCLE_AFTER_REQUESTS)
    cluster.start(workers=3, arguments=[option, count, f"{option}-jitter", count])


# The rig cannot see when a worker begins to drain, so no job may outlast the drain, and any worker may be stopping.
@on_host(
    "recycle",
    recycling,
    server="gunicorn-threads",
    servers=WITH_WORKERS,
    without=("send_export", "send_broadcast"),
    drain_s=25,
)
def recycle(cluster):
    """Each worker exits after a number of requests, and the server starts another."""
    wait_for("four workers to be replaced", lambda: len(cluster.processes(*cluster.live())) >= 7)


@on_host("restart", web(1, workers=3), server="uvicorn", gap_s=60)
def restart(cluster):
    """The server stops, and starts again in a new release folder. Only the journals keep the jobs."""
    cluster.stop(cluster.live())
    cluster.platform.release()
    cluster.start(workers=3, **NEW_LIMITS)


@on_host("one-by-one", web(3, workers=1), server="uvicorn")
@on_host("one-by-one-no-journal", web(3, workers=1), server="zhero-run", env={"ZHERO_DATA_DIR": "none"})
def one_by_one(cluster):
    """Each of three servers stops and starts again in turn."""
    for instance in cluster.live():
        cluster.stop([instance])
        cluster.start(workers=1, **NEW_LIMITS)


# An old node gives this warning if it needs a new child process after its folder has been deleted.
CODE_DELETED = r"^! cannot start process jobs of task \w+: .*/releases/1/.* has been deleted"


@on_host("release", web(1), server="gunicorn-threads", warnings=(CODE_DELETED,))
def release(cluster):
    """A new release starts beside the old one, whose folder is deleted while it still runs jobs."""
    old, folder = cluster.live(), cluster.platform.current
    cluster.platform.release()
    cluster.start(**NEW_LIMITS)
    shutil.rmtree(folder)
    time.sleep(4)
    cluster.stop(old)


@on_host("kill-worker", web(1, workers=3), server="gunicorn-sync", servers=WITH_WORKERS)
def kill_worker(cluster):
    """The oldest worker is killed, and the server starts another."""
    cluster.kill_worker(cluster.live()[0])
    time.sleep(3)


TWO_PLACES = {"ZHERO_NODES_PER_HOST": "2"}


@on_host(
    "places",
    web(1, workers=5),
    server="gunicorn-threads",
    servers=WITH_WORKERS,
    env=TWO_PLACES,
)
def places(cluster):
    """Two of five workers are members. All are reloaded, and then a member is killed."""
    [instance] = cluster.live()
    cluster.reload(instance)
    time.sleep(2.2)
    names = wait_for("two members", lambda: (found := cluster.ask("members")) and len(found) == 2 and found)
    cluster.kill_worker(instance, among={int(name.rpartition("-")[2]) for name in names})
    time.sleep(3)


@on_host("cron", web(1, workers=3), server="gunicorn-threads", servers=WITH_WORKERS)
def cron(cluster):
    """A reload spans the start of one minute, and a worker is killed at the start of the next."""
    for lead_s, disturb in ((1.0, cluster.reload), (0.1, cluster.kill_worker)):
        time.sleep(-(time.time() + lead_s) % 60)
        disturb(cluster.live()[0])


@on_host("kill-all-outbox", web(1, workers=3), server="gunicorn-threads", gap_s=60, env={"SHOP_OUTBOX": "1"})
@on_host("kill-all", web(1, workers=3), server="gunicorn-threads", gap_s=60)
def kill_all(cluster):
    """The server is killed with all its workers, and starts again from the journals."""
    cluster.kill(cluster.live())
    cluster.start(workers=3)


@on_host(
    "delete-data-dir",
    web(1, workers=3),
    server="gunicorn-threads",
    gap_s=60,
    warnings=(r"^! journal was deleted or replaced", r"^! history is incomplete"),
)
def delete_data_dir(cluster):
    """A clean-up script deletes `.zhero`. The server is then killed, and starts again from the new journals."""
    data_dir = cluster.platform.current.parent.parent / ".zhero"
    data_dir.rename(data_dir.with_name("deleted"))
    shutil.rmtree(data_dir.with_name("deleted"))
    wait_for(
        "three new journals", lambda: sum("written again" in event.message for event in cluster.events("log")) == 3
    )
    kill_all(cluster)


def django_unavailable():
    return "" if importlib.util.find_spec("django") else "Django is not installed"


with_django = partial(on_host, setup=web(1, workers=3), unavailable=django_unavailable)


@with_django("django-places", server="django-wsgi", servers=("django-wsgi",), env=TWO_PLACES)
@with_django("django", server="django-wsgi", servers=("django-wsgi",))
@with_django("django-asgi", server="django-asgi", servers=("django-asgi",))
def django(cluster):
    """A Django project with Django's own tasks is reloaded, and then loses a worker."""
    cluster.reload(cluster.live()[0])
    time.sleep(2)
    kill_worker(cluster)


# After each reload, a worker and then its fork server import Django and Celery, which is slow on a busy machine.
with_celery = partial(
    on_host, setup=web(1, workers=3), server="django-celery", servers=("django-celery",), drain_s=25, gap_s=60
)


@with_celery("celery-places", env=TWO_PLACES)
@with_celery("celery")
def celery(cluster):
    """A Django project with Celery's tasks, chains, retries and `beat_schedule` is reloaded twice."""
    for _ in range(2):
        cluster.reload(cluster.live()[0])
        time.sleep(2)


@with_celery("celery-acks-late", env={"SHOP_ACKS_LATE": "1"})
def celery_acks_late(cluster):
    """A Django project with Celery and `acks_late` is reloaded, and then loses a worker."""
    django(cluster)
