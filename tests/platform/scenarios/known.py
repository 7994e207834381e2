"""Known failures that several scenarios share. Delete each one when its cause has been fixed."""

from ..findings import Known


def before_the_load(finding, history):
    return finding.at < history.time_of("begin", 0.0)


ON_PODS = (
    Known(
        "doubled",
        "the first pods each start a cluster of their own until the service name resolves",
        when=before_the_load,
    ),
)
"""These apply to every run on pods."""
