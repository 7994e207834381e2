"""The random choices of the feature "zones": zones, durable disks, and how often a whole zone is killed."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from .address import SimAddress

ZONE_OUTAGE_MS = (3_000, 12_000)
"""The range from which a simulation draws the mean time between two outages of a zone, in milliseconds."""


def draw_zones(seed: int, addresses: Sequence[SimAddress]) -> int:
    """Put each host into one of two or three zones, and declare some of the disks durable.

    Returns:
        The mean time between two outages of a zone in milliseconds, or 0 for no such outages.
    """
    rng = Random(f"zones of {seed}")
    zone_count, durable_share = rng.choice((2, 2, 3)), rng.choice((0.3, 0.6))
    for address in addresses:
        address.zone = f"zone-{address.host % zone_count}"
        address.durable_disk = rng.random() < durable_share
    return rng.randint(*ZONE_OUTAGE_MS) if rng.random() < 0.6 else 0
