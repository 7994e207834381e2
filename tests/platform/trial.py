"""Perform one run of one scenario: `python -m tests.platform.trial SCENARIO PLATFORM SERVER FOLDER [NAME=VALUE...]`.

The runner starts this in a process of its own. It writes its events and logs to FOLDER/logs and checks nothing.
"""

import signal
import sys
import time
import traceback
from pathlib import Path

from .checks.delivery import outstanding
from .checks.mail import unreceived
from .checks.schedules import missing_occurrences, stalled
from .history import History
from .rig.cluster import Cluster
from .rig.host import Host
from .rig.load import Load
from .rig.pods import Pods
from .rig.waiting import Aborted, wait_for
from .scenarios import SCENARIOS

WARM_UP_S = 3.0
COOL_DOWN_S = 1.0
NO_PROGRESS_S = 25.0
"""Outstanding work counts as lost when none of it has finished for this long."""


def wait_for_one_cluster(cluster):
    def is_joined():
        members = cluster.ask("members") or ()
        return len(members) >= cluster.expected_members_count()

    if not cluster.server.startswith("django"):  # Django's API does not show the members
        wait_for("all nodes to join one cluster", is_joined)


def wait_for_outstanding_work(cluster):
    """Wait as long as work keeps finishing, however slow the machine is."""
    seen, deadline = set(), time.monotonic() + NO_PROGRESS_S
    while time.monotonic() < deadline:
        history = History(cluster.events())
        failed = {run.job for run in history.runs if run.outcome == "failed" and not history.may_repeat(run)}
        waiting = {job for job, _ in outstanding(history)} - failed
        waiting |= {*stalled(history), *missing_occurrences(history)}
        waiting |= {event.message for event in unreceived(history) if event.must_be_read}
        if not waiting:
            return
        if seen - waiting:
            deadline = time.monotonic() + NO_PROGRESS_S
        seen = waiting
        time.sleep(0.5)


def perform(scenario, cluster):
    scenario.setup(cluster)
    wait_for_one_cluster(cluster)
    load = Load(cluster, scenario.without)
    load.begin()
    time.sleep(WARM_UP_S)
    cluster.record("act")
    scenario.act(cluster)
    cluster.wait_stopped()
    time.sleep(COOL_DOWN_S)
    load.end()
    cluster.record("load_ended")
    (cluster.folder / "finish").touch()
    wait_for_outstanding_work(cluster)
    wait_for("the final state", lambda: cluster.ask("record_state"))


def main(name, platform_name, server, folder, *variables):
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    scenario, folder = SCENARIOS[name], Path(folder)
    if platform_name == "pods":
        platform = Pods(folder, scenario.dns_delay_s, scenario.round_trip_ms, scenario.ipv6)
    else:
        platform = Host(folder)
    env = scenario.env | dict(assignment.split("=", 1) for assignment in variables)
    cluster = Cluster(folder, platform, server, scenario.drain_s, env)
    try:
        perform(scenario, cluster)
    except Exception as error:
        cluster.record("aborted", reason=str(error) if isinstance(error, Aborted) else traceback.format_exc())
    finally:
        cluster.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
