"""Merging two live shards that contain copies of the same jobs.

During a network partition, or while a node runs alone after a restart, two nodes can each continue the same shard. Each
shard lists the logs that it includes (see `shard/lineage.py`), and normally no log is on the lists of two live shards.
So a node sends its list to all members whenever the list gains a log, and to each new member. If two lists overlap, the
node with the lower incarnation hands off its whole shard to the other node, which merges the two.

The delayed shard needs none of this, because two owners always merge their shards (see `owner.py`).
"""

from zhero._model.schema.members import Incarnation
from zhero._model.schema.messages import KnownLogs

from ..membership.shutdown import SERVING_STAGES, Stage
from ..replication.log import ShardLog
from ..replication.roles import Role
from ..shard.lineage import log_id_of
from .context import FailoverContext
from .copies import Copy
from .handoff import Handoffs


class Duplicates:
    """The component that finds out whether this node's own shard overlaps with that of another member."""

    def __init__(self, context: FailoverContext, handoffs: Handoffs) -> None:
        self._context = context
        self._members = context.members
        self._handoffs = handoffs
        self._received: dict[Incarnation, KnownLogs] = {}  # The lists that have not been compared yet.
        self._sent: tuple[ShardLog, int] | None = None  # The shard and its epoch, which each merge raises.
        self._sent_to: set[Incarnation] = set()

    def handle_known_logs(self, sender: Incarnation, message: KnownLogs, now_ms: int) -> None:
        self._received[sender] = message

    def process_pending(self, now_ms: int) -> None:
        """Send this shard's list of logs to the members that lack it, and compare it with the lists of the others."""
        own = self._context.shards.own
        if own.role is not Role.SERVING or self._members.shutdown.stage is not Stage.RUNNING:
            self._sent = None
            return
        known = own.shard.lineage.known
        if self._sent != (own, own.shard.epoch):
            self._sent, self._sent_to = (own, own.shard.epoch), set()
        self._sent_to &= self._members.members.keys()
        if len(known) > (log_id_of(own.id) in known):  # Otherwise only a node that has merged this shard can overlap.
            for member in self._members.others:
                if member.incarnation not in self._sent_to:
                    self._send_list(member.incarnation)
        while self._received:
            sender, message = self._received.popitem()
            is_current = sender in self._members and message.shard_id not in self._context.moves.destinations
            if is_current and Copy.of_shard(own).shares_log(message.logs):
                self.resolve(sender, now_ms)

    def resolve(self, other: Incarnation, now_ms: int) -> None:
        """Begin to merge this node's own shard with the overlapping shard that the member `other` serves."""
        own = self._context.shards.own
        if own.role is not Role.SERVING or other not in self._members:
            return
        own.is_gated = True
        if self._members.local.incarnation > other:
            self._send_list(other)
        elif self._members.shutdown.stage in SERVING_STAGES:  # Otherwise the shard is about to move anyway.
            self._handoffs.hand_off(own, other, now_ms)

    def _send_list(self, to: Incarnation) -> None:
        own = self._context.shards.own
        logs = list(Copy.of_shard(own).position)
        self._context.effects.send_reliable(to, KnownLogs(own.id, logs), 100 + 9 * len(logs))
        self._sent_to.add(to)
