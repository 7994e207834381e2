"""The answer to "may this node act now?". Each question returns the reason why not, or None.

| question | what it holds back |
|---|---|
| `why_not_accept` | new jobs |
| `why_not_start` | the jobs that are assigned to this node, by any primary |
| `why_not_assign` | the jobs of this node's shards, their expiry, and scheduled runs |
| `why_not_confirm` | changes to a job, and exports |
| `why_not_deny`, `why_not_deny_for_long` | the answer that a job does not exist |

An enqueue call can also wait for a shard or for a first majority. `calls/deferred_calls.py` decides whether it waits,
and `calls/admission.py` whether it is refused.
"""

from zhero._model.schema.events import NodeNotReady
from zhero._model.schema.waits import Blocker

from ..effects.buffer import EffectBuffer
from ..membership.majority import Majority
from ..membership.member_list import MemberList
from ..membership.shutdown import Stage
from ..membership.silent_seeds import SilentSeeds
from .log import LocalShards
from .roles import Role

REPORT_AFTER_MS = 1_000
"""How long a reason must last before it is logged. Every merge closes a gate for a few milliseconds."""


class Readiness:
    """Decides whether this node may accept, assign, start, change or deny a job.

    The majority, the membership and the gates are read when a question is asked. The components that know of the other
    reasons state them with `set`.
    """

    def __init__(
        self, members: MemberList, majority: Majority, seeds: SilentSeeds, shards: LocalShards, effects: EffectBuffer
    ) -> None:
        self._members = members
        self._majority = majority
        self._seeds = seeds
        self._shards = shards
        self._effects = effects
        self._stated: set[Blocker] = set()
        self._latest: Blocker | None = None
        self.report_at_ms: int | None = None

    def set(self, blocker: Blocker, is_present: bool) -> None:
        (self._stated.add if is_present else self._stated.discard)(blocker)

    def __contains__(self, blocker: Blocker) -> bool:
        return blocker in self._stated

    def _first_stated(self, *blockers: Blocker) -> Blocker | None:
        return next(filter(self._stated.__contains__, blockers), None)

    @property
    def why_not_start(self) -> Blocker | None:
        """The reason why the members may have given this node's jobs to other workers."""
        if not self._majority.has_lease:
            return Blocker.NO_MAJORITY
        return Blocker.STALL if self._stated and Blocker.STALL in self._stated else None

    @property
    def why_not_accept(self) -> Blocker | None:
        """The reason why this node cannot accept a job by itself. After a stall, a backup must confirm the job."""
        return self.why_not_start or (None if self._members.local.join_number else Blocker.JOINING)

    @property
    def why_not_confirm(self) -> Blocker | None:
        """The reason why a member may have newer state of this node's shards."""
        for log in self._shards.logs:  # a plain loop, because this runs for every job
            if log.is_gated and log.role is Role.SERVING:
                return Blocker.SURVEY
        return self._first_stated(Blocker.STALL) if self._stated else None

    @property
    def why_not_assign(self) -> Blocker | None:
        """The reason why the jobs of this node's shards may have finished, or may have duplicates or pauses.

        A job also waits while nothing could record its end, because it would run again after a restart.
        """
        blocker = self.why_not_start or self.why_not_confirm
        if blocker is None and self._stated:
            return self._first_stated(Blocker.HOST_JOURNALS, Blocker.INBOX, Blocker.JOURNAL, Blocker.ERASURE)
        return blocker

    @property
    def why_not_deny(self) -> Blocker | None:
        """The reason why a job that no member has may be about to appear."""
        blocker = self.why_not_start or self.why_not_confirm
        return blocker or self._first_stated(Blocker.HOST_JOURNALS, Blocker.RECOVERY, Blocker.INBOX_CALLS)

    def why_not_deny_for_long(self, now_ms: int, *, is_custom_id: bool) -> Blocker | None:
        """Return the reason why such a job may exist out of reach. That can last for hours, so no caller waits."""
        members, wall_ms = self._members, self._members.time.wall_ms(now_ms)
        losses = members.losses.current(wall_ms)
        # Only a delayed shard stores custom ids.
        if any(loss.shard_id.name == "delayed" or not is_custom_id for loss in losses):
            return Blocker.LOSS
        if blocker := self.why_not_deny_on_host(now_ms):
            return blocker
        # In majority mode, the other side of a partition accepts no jobs.
        is_split = not self._majority.is_enabled and members.missing.has_any(members.members.values(), wall_ms)
        return Blocker.PARTITION if is_split else None

    def why_not_deny_on_host(self, now_ms: int) -> Blocker | None:
        """Return such a reason that the members on other hosts may not know."""
        if Blocker.UNUSED_JOURNAL in self._stated:
            return Blocker.UNUSED_JOURNAL
        # Majority mode does not exclude this: each cluster is a majority of the members that it knows.
        return Blocker.SILENT_SEED if self._seeds.may_hide_cluster(self._members.time.wall_ms(now_ms)) else None

    def report(self, now_ms: int) -> None:
        """Emit an event for a reason that has stopped the jobs of this node for `REPORT_AFTER_MS`."""
        blocker = None if self._members.shutdown.stage is Stage.LEFT else self.why_not_assign
        if blocker is not self._latest:
            self._latest, self.report_at_ms = blocker, None if blocker is None else now_ms + REPORT_AFTER_MS
        elif blocker is not None and self.report_at_ms is not None and now_ms >= self.report_at_ms:
            self.report_at_ms = None
            self._effects.emit(NodeNotReady(blocker.value))
