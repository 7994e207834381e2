"""A rolling upgrade from the previous release of zhero."""

import time

from ..rig import releases
from .scenario import scenario


def previous_release(cluster):
    cluster.start(3, workers=1, label="old", code=releases.check_out(cluster.folder / "previous"))


@scenario(
    "upgrade",
    previous_release,
    platforms=("host", "pods"),
    server="uvicorn",
    unavailable=releases.unavailable,
    without=("send_cart",),  # The previous release has no `start`.
)
def upgrade(cluster):
    """Each instance of the previous release is replaced by one with the current code."""
    for instance in cluster.live():
        cluster.start(workers=1)
        time.sleep(1)
        cluster.stop([instance])
