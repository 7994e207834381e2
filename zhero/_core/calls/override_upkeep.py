"""The effect of the table of overrides on this node: it changes policies and permit pools, and its records expire.

The override of a whole limit becomes part of the policies, so it takes the path of a deploy that changes or adds the
limit. The override of a key concerns one permit pool, which the limiter looks up when it creates the pool.
"""

from dataclasses import replace

from zhero._model.rules.codec import Codec
from zhero._model.rules.overrides import with_overrides
from zhero._model.rules.policies import Policies
from zhero._model.schema.events import LimitOverridden
from zhero._model.schema.members import Incarnation
from zhero._model.schema.overrides import NO_KEY, LimitOverride

from ..effects.buffer import EffectBuffer
from ..membership.member_list import Member, MemberList
from ..membership.override_sync import Occasion, OverrideSync
from ..membership.shutdown import Stage
from ..replication.log import LocalShards
from .override_usage import DeclaredLimits


class OverrideUpkeep:
    """Applies the overrides to the local shards, and reports their changes.

    Attributes:
        declared: The policies of the tasks without the overrides.
    """

    def __init__(
        self, member_list: MemberList, sync: OverrideSync, shards: LocalShards, effects: EffectBuffer, codec: Codec
    ) -> None:
        self._codec = codec
        self._member_list = member_list
        self._table = member_list.overrides
        self._sync = sync
        self._shards = shards
        self._effects = effects
        self.declared = DeclaredLimits({}, codec)
        self._converted: DeclaredLimits | None = None  # the limits to whose types the owner has converted the keys
        self._renames: dict[str, str] = {}  # the renames that the table has applied
        shards.set_key_overrides(self._table.of_keys)

    def set_declared(self, policies: Policies, now_ms: int) -> None:
        """Set the policies that the members' code declares, and apply them together with the overrides."""
        if policies != self.declared.policies:
            self.declared = DeclaredLimits(policies, self._codec)
        if self._member_list.renames.current_names != self._renames:
            self._renames = self._member_list.renames.current_names
            self._table.copy_to_other_names(self._member_list.time.wall_ms(now_ms))
        self._update_policies()

    def _update_policies(self) -> None:
        policies = with_overrides(self.declared.policies, self._table.of_limits, self._member_list.renames.current_name)
        if policies != self._shards.policies:
            self._shards.set_policies(policies)

    def publish(self, overrides: list[LimitOverride], now_ms: int) -> None:
        """Apply new records on this node, and send them to the other members."""
        self._table.merge(overrides, self._member_list.time.wall_ms(now_ms))
        self._apply_changes()
        self._sync.announce(overrides)

    def _apply_changes(self) -> None:
        changed, self._table.changed = self._table.changed, {}
        if any(value == NO_KEY for _, value in changed):
            self._update_policies()
        for log in self._shards:
            if log.shard.queue.limiter is not None:
                log.shard.queue.limiter.update_keys(changed)

    def _convert_keys(self, now_ms: int) -> None:
        """Store each override under the key that its jobs have, which a deploy or an upgrade can change.

        Only the owner does this, because members can disagree about the type of a key during a deploy.
        """
        table, declared, before = self._table, self.declared, self._converted
        overrides = [*filter(None, map(table.active, table.changed))]
        for name in table.of_keys if before is not declared else ():
            if before is None or before.key_forms.get(name) != declared.key_forms.get(name):
                overrides += table.of_keys[name].values()
        self._converted, updates = declared, list[LimitOverride]()
        for override in overrides:
            if (key := declared.current_key(override.name, override.key)) != override.key:
                at_ms = override.at_ms + 1  # Every later change of either key still wins.
                updates += [replace(override, key=key, at_ms=at_ms)]
                updates += [LimitOverride(override.name, override.key, at_ms=at_ms, is_reset=True)]
        if updates:
            self.publish(updates, now_ms)

    def process_pending(self, now_ms: int) -> None:
        """Apply the records that have arrived. Call this before a shard is sent to a member, or dispatches a job."""
        if self._shards.delayed is None:
            self._converted = None
        elif self._table.changed or self._converted is not self.declared:
            self._convert_keys(now_ms)
        if self._table.changed:
            self._apply_changes()
        self.supply_members(self._member_list.others)

    def supply_members(self, others: list[Member]) -> None:
        """Send the table to these members, if they may have to continue the work of this node."""
        members = self._member_list
        is_leaving = members.shutdown.stage is not Stage.RUNNING or members.local.info.is_recovery_node
        if self._table.hash and (is_leaving or self._shards.delayed is not None):
            for member in others:
                self._sync.supply(member, Occasion.LEAVING if is_leaving else Occasion.BACKUP)

    def supply_owner(self, member: Incarnation, offset_ms: int | None) -> None:
        """Send the table to a member that asks about the delayed shard, before this node replies."""
        if self._table.hash:
            self._sync.supply(self._member_list.members[member], Occasion.OWNER, offset_ms)

    def supply_erasures(self, member: Incarnation, offset_ms: int | None) -> None:
        """Send the table to a member that asks about any shard, before this node replies, if it has erasures."""
        if self._table.erasures:
            self._sync.supply(self._member_list.members[member], Occasion.ERASURES, offset_ms)

    def report(self, override: LimitOverride, now_ms: int, *, has_expired: bool = False) -> None:
        """Emit the event for a change. Only one member does, so that the log has one line for each change."""
        ends_in_ms = override.until_ms and max(0, override.until_ms - self._member_list.time.wall_ms(now_ms))
        shown = self.declared.redact(override)
        self._effects.emit(LimitOverridden(shown, ends_in_ms, has_expired))

    def tick(self, now_ms: int) -> None:
        """End the overrides that have expired."""
        for override in self._table.expire(self._member_list.time.wall_ms(now_ms)):
            if self._shards.delayed is not None and self._table.current_name(override.name) == override.name:
                self.report(override, now_ms, has_expired=True)

    def deadline_ms(self) -> int | None:
        at_ms = self._table.next_expiry_ms
        return None if at_ms is None else at_ms - self._member_list.time.wall_offset_ms
