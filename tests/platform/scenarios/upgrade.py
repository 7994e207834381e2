"""A rolling upgrade from the previous release of zhero."""

import time

from ..findings import Known
from ..rig import releases
from .scenario import scenario


def export_failed_on_an_old_node(finding, history):
    return any(
        run.task == "export" and run.outcome == "failed" and run.process.startswith("old") for run in history.runs
    )


DRAINING = "a node of 0.2.0 refuses calls from its own running jobs while it drains"
SAVING = "a node of 0.2.0 cannot save a checkpoint at a member whose first heartbeat has not arrived"
FAULTS_OF_OLD_NODES = tuple(
    known
    for kind in ("dead-letter", "alarm")
    for known in (
        Known(kind, DRAINING, r"NotRunning: node old\d+-\d+ is stopping"),
        Known(kind, SAVING, r"export .*NotRunning: this run counts no more", export_failed_on_an_old_node),
    )
)
BROADCAST_OF_OLD_NODES = Known(
    "alarm",
    "a node of 0.2.0 reports a broadcast as failed if it was sent to a member that was leaving",
    r"^! (lost|failed) broadcast id=\w+ attempt=0 ",
    lambda finding, history: finding.process.startswith("old"),
)


def previous_release(cluster):
    cluster.start(3, workers=1, label="old", code=releases.check_out(cluster.folder / "previous"))


@scenario(
    "upgrade",
    previous_release,
    platforms=("host", "pods"),
    server="uvicorn",
    known=(*FAULTS_OF_OLD_NODES, BROADCAST_OF_OLD_NODES),
    unavailable=releases.unavailable,
)
def upgrade(cluster):
    """Each instance of the previous release is replaced by one with the current code."""
    for instance in cluster.live():
        cluster.start(workers=1)
        time.sleep(1)
        cluster.stop([instance])
