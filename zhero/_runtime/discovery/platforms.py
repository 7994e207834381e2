"""Recognize hosting platforms on which the instances of an application cannot connect to each other.

The detection uses only environment variables, and makes no network request.
"""

from collections.abc import Mapping
from typing import NamedTuple


class Platform(NamedTuple):
    """A hosting platform, and what its users can do to get a single cluster."""

    name: str
    advice: str


def isolating_platform(environment: Mapping[str, str]) -> Platform | None:
    """Return the platform that this process runs on if the platform isolates its instances, or else None."""

    def has(name: str) -> bool:
        return bool(environment.get(name))

    # Knative sets the same variables as Cloud Run, but its pods can reach each other.
    if has("KUBERNETES_SERVICE_HOST"):
        return None
    # Only the dynos of a Private Space have a private address and a DNS name.
    if has("DYNO") and not (has("HEROKU_PRIVATE_IP") or has("HEROKU_DNS_FORMATION_NAME")):
        return Platform("Heroku's common runtime", "a Private Space")
    is_cloud_run = has("K_SERVICE") or has("CLOUD_RUN_JOB")
    if is_cloud_run and not has("CLOUD_RUN_WORKER_POOL"):
        return Platform("Cloud Run services and jobs", "a worker pool")
    if environment.get("RENDER_SERVICE_TYPE") in ("worker", "cron"):
        return Platform("Render workers and cron jobs", "a private service")
    return None
