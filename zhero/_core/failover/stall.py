"""The gate rule for a whole node: after a stall, it starts no job until it has surveyed the members.

While this process was frozen, the members may have declared it dead, and may have finished or cancelled its jobs. Such
a member answers the survey by reporting that death. The node then rejoins, which drops the jobs that have not started.
A single reply proves nothing, because it may come from a process that was frozen too.

A former peer may have exited meanwhile, and have passed newer state to a process that this node does not know yet. The
node therefore waits for a member that was not frozen, for at most `solo_after`.
"""

from zhero._model.schema.events import MembershipConfirmed, ProcessPaused
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import ShardId
from zhero._model.schema.waits import Blocker

from .context import FailoverContext
from .recovery_query import RecoveryQueries, RecoveryQuery, Survey


class Stall:
    """The component that decides when this node continues after its process was frozen or its event loop blocked.

    Attributes:
        former_peers: The peers that may have continued without this node.
        waits_until_ms: The end of the wait for them, or None.
    """

    def __init__(self, context: FailoverContext, queries: RecoveryQueries) -> None:
        self._context = context
        self._members = context.members
        self._queries = queries
        self._is_unconfirmed = False
        self._survey: RecoveryQuery | None = None
        self._frozen_too: set[tuple[NodeId, int]] = set()  # processes, by node id and boot time
        self.former_peers: set[NodeId] = set()
        self.waits_until_ms: int | None = None

    @property
    def is_idle(self) -> bool:
        return not self._is_unconfirmed and self.waits_until_ms is None

    def begin(self, paused_ms: int) -> None:
        if not self._is_unconfirmed:
            self._context.effects.emit(ProcessPaused(paused_ms))
        self._is_unconfirmed = True
        self._context.readiness.set(Blocker.STALL, True)
        self.restart_survey()

    def await_peers(self, now_ms: int) -> None:
        """Record a stall that was long enough for the peers to have taken this node's shards over."""
        self.former_peers |= {member.incarnation.node for member in self._members.peers}
        self.waits_until_ms = now_ms + self._context.limits.solo_after_ms

    def restart_survey(self) -> None:
        """Ignore the replies so far, because they precede another stall or concern an earlier incarnation."""
        self._survey = None

    def process_pending(self, now_ms: int) -> None:
        """Send the survey if it is due, and end the stall if the survey is clean."""
        if self.waits_until_ms is not None and now_ms >= self.waits_until_ms:
            self.waits_until_ms, self.former_peers, self._frozen_too = None, set(), set()
        if self._is_unconfirmed:
            self._advance_survey(now_ms)
        self._context.readiness.set(Blocker.STALL, self._is_unconfirmed or self._lacks_witness())

    def _lacks_witness(self) -> bool:
        """Return whether no peer can know what has happened during a long stall, although another node might."""
        if self.waits_until_ms is None:
            return False
        peers = {peer.incarnation[:2] for peer in self._members.peers}
        is_complete = bool(peers) and self.former_peers <= {node for node, _ in peers}
        return peers <= self._frozen_too and not is_complete

    def _advance_survey(self, now_ms: int) -> None:
        survey = self._survey
        if survey is not None and self.waits_until_ms is not None:
            self._frozen_too.update(member[:2] for member in survey.stalled)
        # A survey can time out without any reply. It then still collects the late replies.
        if not self._members.others or (survey is not None and survey.is_done and survey.assignments):
            self._is_unconfirmed, self._survey = False, None
            self._context.effects.emit(MembershipConfirmed(is_alone=not self._members.others))
        elif survey is None or (survey.is_done and not survey.awaiting):
            subject = ShardId("own", self._members.local.incarnation, 1)
            self._survey = self._queries.survey(Survey.STALL, subject, self._handle_result, now_ms)

    def _handle_result(self, query: RecoveryQuery, now_ms: int) -> None:
        self.process_pending(now_ms)
