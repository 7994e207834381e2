"""The slot pools of the simulated nodes, for the feature "queues"."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random

from zhero._model.schema.queues import ANY_QUEUE, DEFAULT_QUEUE

from ..tasks import QUEUES


@dataclass(frozen=True, slots=True)
class SimPools:
    """The pools of one node. Every node serves the default queue, which has the jobs of most tasks.

    Attributes:
        main: The name of the pool that serves the default queue. It has the node's `workers` as slots.
        named: The slots of each other pool.
    """

    main: str = ANY_QUEUE
    named: Mapping[str, int] = field(default_factory=dict[str, int])

    @property
    def names(self) -> list[str]:
        return [self.main, *self.named]

    def pool_of(self, queue: str) -> str | None:
        """Return the pool in which the jobs of a queue must run, or None if the node does not serve the queue."""
        return queue if queue in self.names else ANY_QUEUE if self.main == ANY_QUEUE else None


def draw_pools(rng: Random) -> SimPools:
    """Return random pools. Some nodes list no queues, and some leave a queue unserved."""
    named = {queue: rng.choice((1, 1, 2)) for queue in QUEUES[1:] if rng.random() < 0.6}
    return SimPools(rng.choice((ANY_QUEUE, DEFAULT_QUEUE)), named)
