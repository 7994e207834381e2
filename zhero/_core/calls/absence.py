"""The rule that decides when a call may report that a job does not exist.

No index records which member has a job, so a *lookup* asks the members in *rounds*. A round is *clean* if:

- every member that may have the job has replied that it does not have it, not even in a copy that it does not serve;
- no member has joined or departed, and no shard has moved, since the round began; and
- this node knows of no shard that is waiting for a primary, and of no journal or inbox that is being read.

A job is absent after two clean rounds in a row. One is not enough: a successor can reply before it receives the job,
and the source after it has given the job away. The successor then finds the job in the second round.

While a loss, an unused journal, a missing member or a silent seed is known, two clean rounds show only that no member
has the job.

`routing.py` and `gather.py` send the rounds, and `Absence.judge` decides for both.
"""

from __future__ import annotations

import dataclasses
from dataclasses import replace
from enum import Enum

from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, MemberState, ShardId
from zhero._model.schema.requests import Answer, AwaitResult, Call, FindJob, Refusal, Refused, SaveCheckpoint
from zhero._model.schema.waits import Blocker
from zhero._system.lazy_dataclass import dataclass

from ..dispatch.shard_moves import ShardMoves
from ..failover.owner import Ownership
from ..failover.placement import Placement
from ..journal.writer import JournalWriter
from ..membership.member_list import Member, MemberList
from ..membership.shutdown import Stage
from ..replication.readiness import Readiness

UNSURE_MS = 6_000
"""How long lookups wait for a missing shard of which no member has a copy. Its node may be restarting."""
JOIN_GRACE_MS = 1_000
"""How long lookups wait after a member has joined. Members often start together, so another one may follow."""
RETRY_MS = 250
"""The pause before a call is sent again."""
HAS_FINISHED = Refused(Refusal.UNKNOWN_JOB, "(finished)")
"""The reply of a job's primary to `FindJob` or to a forwarded `SendMail`, if the job has finished."""
_OTHER_SIDE = (Blocker.PARTITION.value, Blocker.SILENT_SEED.value)


class Verdict(Enum):
    """What follows from a round that has not found the job."""

    ABSENT = "absent"
    OUT_OF_REACH = "out of reach"  # No member has the job, but it may be out of reach; see `Lookup.doubt`.
    CONFIRM = "confirm"  # Send the next round at once.
    UNSURE = "unsure"  # Send the next round after `RETRY_MS`.


@dataclass(slots=True)
class Lookup:
    """The progress of one lookup.

    Attributes:
        changes_count: The number of changes that `Absence` had counted when the round began.
        not_before_ms: A round that begins before this time may miss a member that is joining.
        round_at_ms: When the round began.
        is_confirming: Whether the previous round was clean.
        is_incomplete: Whether a member has not replied in this round, or has a copy of the job that it does not serve.
        has_finished: Whether a member has replied in this round that the job has finished, which ends any doubt.
        doubt: The reason why the job may exist although no member has it, or "".
    """

    changes_count: int = 0
    not_before_ms: int | None = None
    round_at_ms: int = 0
    is_confirming: bool = False
    is_incomplete: bool = False
    has_finished: bool = False
    doubt: str = ""

    def add_refusal(self, refused: Refused) -> None:
        """Record the reply of a member that has not answered for the job."""
        self.is_incomplete |= refused.reason is not Refusal.UNKNOWN_JOB
        self.has_finished |= refused == HAS_FINISHED
        self.doubt = self.doubt or refused.doubt

    def refusal(self, verdict: Verdict, job: str) -> Refused:
        """Return the answer with which the lookup ends."""
        reason = Refusal.UNKNOWN_JOB if verdict is Verdict.ABSENT else Refusal.NOT_PRIMARY
        return Refused(reason, job, self.doubt if verdict is Verdict.OUT_OF_REACH else "")


@dataclasses.dataclass(eq=False, repr=False)
class Absence:
    """Decides whether the rounds of a lookup prove that a job does not exist.

    Attributes:
        changes_count: How often a shard has moved or the members have changed.
    """

    _members: MemberList
    _readiness: Readiness
    _moves: ShardMoves
    _ownership: Ownership
    _placement: Placement
    _journal: JournalWriter

    def __post_init__(self) -> None:
        self.changes_count = 0
        self._joins_end_at_ms = 0
        # The shards of departed members, and the peers from before a restart, each with the end of the wait for it.
        self._awaited_shards: dict[ShardId, int] = {}
        self._awaited_nodes: dict[NodeId, int] = {}

    def begin_round(self, lookup: Lookup, call: Call, now_ms: int) -> None:
        if lookup.not_before_ms is None:  # Set once, so that a series of joins cannot delay the answer for ever.
            lookup.not_before_ms = 0 if _is_by_key(call) else self._joins_end_at_ms
        lookup.is_confirming &= not lookup.is_incomplete and lookup.changes_count == self.changes_count
        lookup.changes_count, lookup.round_at_ms = self.changes_count, now_ms
        lookup.is_incomplete, lookup.has_finished, lookup.doubt = False, False, ""

    def judge(self, lookup: Lookup, call: Call, now_ms: int) -> Verdict:
        """Decide how a lookup continues after a round that has not found the job."""
        was_confirming, lookup.is_confirming = lookup.is_confirming, False
        if lookup.is_incomplete or self._is_shard_missing(now_ms) or self._may_be_stored_later(call):
            return Verdict.UNSURE
        if lookup.changes_count != self.changes_count or lookup.round_at_ms < (lookup.not_before_ms or 0):
            return Verdict.UNSURE
        if self._members.others and not was_confirming:
            lookup.is_confirming = True
            return Verdict.CONFIRM
        if lookup.has_finished:
            return Verdict.ABSENT
        if blocker := self._readiness.why_not_deny_for_long(now_ms, is_custom_id=_is_by_key(call)):
            lookup.doubt = lookup.doubt or blocker.value
        if type(call) is SaveCheckpoint:  # Its run must not save, whether the job is gone or out of reach.
            return Verdict.ABSENT
        if type(call) is AwaitResult and call.sent_to is not None and lookup.doubt in _OTHER_SIDE:
            return Verdict.ABSENT  # The client sends its call again, and a merge makes one job of the two copies.
        return Verdict.OUT_OF_REACH if lookup.doubt else Verdict.ABSENT

    def with_doubt(self, answer: Answer, sender: Incarnation, now_ms: int) -> Answer:
        """Return this node's reply to another member's lookup, with the doubt that only this host can have."""
        if type(answer) is not Refused or not (blocker := self._readiness.why_not_deny_on_host(now_ms)):
            return answer
        member, directory_id = self._members.get(sender), self._members.local.directory_id
        is_sibling = member is not None and member.directory_id == directory_id != 0  # It has the same doubts.
        return answer if is_sibling or answer == HAS_FINISHED else replace(answer, doubt=blocker.value)

    def can_skip(self, member: Member, call: Call) -> bool:
        """Return whether a member is slow to reply, and cannot have the job that `call` looks for."""
        # Only a delayed shard stores custom ids and schedules.
        if not (member.is_lagging and _is_by_key(call)) or member.incarnation == self._ownership.owner:
            return False
        return not member.is_taking_over and [summary.shard_id.name for summary in member.shards] == ["own"]

    def _may_be_stored_later(self, call: Call) -> bool:
        """Return whether a member may still have to read the enqueue call of the job that `call` looks for."""
        return type(call) is AwaitResult and call.sent_to is not None and self._members.has_process(call.sent_to)

    def _is_shard_missing(self, now_ms: int) -> bool:
        """Return whether a shard may exist for which none of the known members answers."""
        members = self._members
        owner = self._ownership.owner
        self._expire_shards(now_ms)
        return (
            owner is None
            or owner not in members
            or self._readiness.why_not_deny is not None
            or bool(self._awaited_shards)
            or any(now_ms < end and members.get_by_node(node) is None for node, end in self._awaited_nodes.items())
        )

    def _expire_shards(self, now_ms: int) -> None:
        """Stop waiting for the shards that have a new primary or are lost."""
        # Until failover has confirmed a loss, a blocked backup may have the shard and not know that its primary died.
        is_decided, resolve = self._placement.is_idle, self._moves.resolve
        self._awaited_shards = {
            shard_id: end_ms
            for shard_id, end_ms in self._awaited_shards.items()
            if resolve(shard_id).primary not in self._members and (now_ms < end_ms or not is_decided)
        }

    # --- changes of the cluster ---------------------------------------------------------------------------------------

    def handle_change(self) -> None:
        """Record that a shard has moved or the members have changed, so the open rounds may have missed their jobs."""
        self.changes_count += 1

    def handle_member_added(self, now_ms: int) -> None:
        self.handle_change()
        self._expire_shards(now_ms)
        self._joins_end_at_ms = now_ms + JOIN_GRACE_MS

    def handle_member_removed(self, incarnation: Incarnation, now_ms: int) -> None:
        """Wait for the shards of a departed member. Its backups may not know yet that it is gone."""
        self.handle_change()
        departed = self._members.departed.get(incarnation)
        summaries = () if departed is None else departed.shards
        has_successor = self._members.shutdown.stage is Stage.RUNNING or any(
            not member.is_leaving for member in self._members.peers
        )
        if departed is not None and departed.state is MemberState.LEFT and has_successor:
            shards = [summary.shard_id for summary in summaries if summary.jobs]  # An empty shard is not handed off.
        else:  # A shard may have accepted jobs since the last heartbeat.
            shards = [summary.shard_id for summary in summaries] or [ShardId("own", incarnation, 1)]
        self._expire_shards(now_ms)
        self._awaited_shards.update(dict.fromkeys(shards, now_ms + UNSURE_MS))

    def expect_former_peers(self, now_ms: int) -> None:
        """Wait for the peers that this node had before its restart, unless it has found a running cluster."""
        metadata, owner = self._journal.previous_metadata, self._ownership.owner
        if metadata is not None:
            is_running = owner is not None and owner != self._members.local.incarnation
            absent = [node for node in metadata.nodes if not is_running and self._members.get_by_node(node) is None]
            self._awaited_nodes = dict.fromkeys(absent, now_ms + UNSURE_MS)


def _is_by_key(call: Call) -> bool:
    return type(call) is FindJob and bool(call.key)
