"""When a starting node that has found no cluster creates one.

A second cluster beside a running one runs every schedule again and has its own limits, until the two merge. A node with
the `join` setting therefore *founds* a cluster only in these cases:

- Every seed has answered that it is starting too, and no older node is starting.
- `Limits.join_timeout_ms` has passed. A seed that refuses connections or does not resolve has not answered: a DNS cache
  may still hide the addresses of the running members.

Without `join`, the seeds are registered local processes, so a wrong guess is unlikely. Such a node waits at most
`SEED_WAIT_MS` for all seeds to answer, and founds a cluster when it admits another starting node. If no node answers,
it founds a cluster after `Limits.solo_after_ms`.
"""

from collections.abc import Collection

from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import Limits

BOOTSTRAP_DELAY_MS = 400
"""The minimum time for which a starting node searches for an existing cluster.

After this time, the node may create a new cluster together with other starting nodes.
"""
SEED_WAIT_MS = 1_200
"""The maximum time for which a node without `join` waits for all seeds to reply before it creates a new cluster."""
# The wait is long, because replies are slow when many nodes start together.
DEFER_TO_OLDER_MS = 2_500
"""How long a starting node waits for an older starting node to create the cluster.

After this time, the younger node may create the cluster itself. Each message from the older node restarts the wait.
"""
SOLO_GRACE_MS = 250
"""Extra time that a starting node waits for replies to its join requests before it starts a cluster alone.

The extra time applies only if the node's event loop was blocked for at least this long. Replies might then have arrived
without being read.
"""
UNRESOLVED = "unresolved:"
"""The prefix of a seed whose host name does not resolve yet. Such a seed gets no join request, so it never answers."""


class Founding:
    """Decides when this node stops searching for a cluster and founds one.

    Attributes:
        needs_every_seed: Whether the node has the `join` setting.
        timeout_at_ms: When the node stops waiting for silent seeds.
        starting_nodes: The nodes that were searching for a cluster together with this one, and are about to join it.
    """

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.needs_every_seed = limits.join_timeout_ms is not None
        self.timeout_at_ms = 0
        self.starting_nodes: dict[str, NodeId] = {}  # by endpoint
        self._silent_seeds: dict[str, None] = {}
        self._starting_seeds: set[str] = set()  # seeds that have answered and are not members either
        self._not_before_ms = 0
        self._older_until_ms = 0  # the end of the wait for an older starting node
        self._seeds_reply_by_ms = 0
        self._grace_until_ms = 0
        self._has_older_local_node = False

    def start(self, has_older_local_node: bool, now_ms: int) -> None:
        timeout_ms = self._limits.join_timeout_ms
        self.timeout_at_ms = now_ms + (self._limits.solo_after_ms if timeout_ms is None else timeout_ms)
        self._not_before_ms = now_ms + BOOTSTRAP_DELAY_MS
        self._seeds_reply_by_ms = now_ms + SEED_WAIT_MS
        self._has_older_local_node = has_older_local_node
        if has_older_local_node:
            self.defer_to_older_node(now_ms)

    @property
    def silent_seeds(self) -> Collection[str]:
        """The seeds that have not answered."""
        return self._silent_seeds

    def may_have_hidden_peer(self, member_endpoints: Collection[str]) -> bool:
        """Return whether an absent peer may have a journal that the nodes of this host cannot recover.

        With `join`, the peer may be on another host. Without `join`, its journal is on this host, but is locked while
        the peer's process is running.
        """
        is_one_silent = any(seed not in member_endpoints for seed in self._silent_seeds)
        return self.needs_every_seed or (self._has_older_local_node and is_one_silent)

    def set_seeds(self, seeds: Collection[str]) -> None:
        self._starting_seeds.intersection_update(seeds)
        self._silent_seeds = dict.fromkeys(seed for seed in seeds if seed not in self._starting_seeds)

    def record_starting_seed(self, seed: str) -> None:
        """Record that the node at the address `seed` is not a member of any cluster."""
        if seed in self._silent_seeds:
            del self._silent_seeds[seed]
            self._starting_seeds.add(seed)

    def defer_to_older_node(self, now_ms: int) -> None:
        self._older_until_ms = now_ms + DEFER_TO_OLDER_MS

    def handle_waiting_call(self, now_ms: int) -> None:
        """Shorten the wait for silent seeds if the process would be killed while one of its calls waits."""
        if self._limits.join_call_wait_ms is not None:
            self.timeout_at_ms = min(self.timeout_at_ms, now_ms + self._limits.join_call_wait_ms)

    def may_found_with_peer(self, now_ms: int) -> bool:
        """Return whether a node without `join` may found a cluster now, together with another starting node."""
        # A seed that has not replied may be a busy member of a running cluster, which must not get a rival.
        awaits_seed = bool(self._silent_seeds) and now_ms < self._seeds_reply_by_ms
        return not (self.needs_every_seed or awaits_seed) and now_ms >= max(self._not_before_ms, self._older_until_ms)

    def due_at_ms(self, *, knows_member: bool) -> int:
        """Return when this node founds a cluster unless it is admitted first.

        Args:
            knows_member: Whether a member of a running cluster has contacted this node.
        """
        due_at_ms = self.timeout_at_ms
        if self.needs_every_seed:
            # The workers of a server reach their timeouts together, and only the oldest may found the cluster.
            due_at_ms = max(due_at_ms, min(self._older_until_ms, due_at_ms + DEFER_TO_OLDER_MS))
            if not (self._silent_seeds or knows_member):
                due_at_ms = min(due_at_ms, max(self._not_before_ms, self._older_until_ms))
        return max(due_at_ms, self._grace_until_ms)

    def poll(self, now_ms: int, *, knows_member: bool) -> bool:
        """Return whether this node must found a cluster now."""
        late_ms = now_ms - self.due_at_ms(knows_member=knows_member)
        if late_ms >= SOLO_GRACE_MS:  # the loop may have been blocked, so replies may be waiting to be read
            self._grace_until_ms = now_ms + SOLO_GRACE_MS
        return 0 <= late_ms < SOLO_GRACE_MS
