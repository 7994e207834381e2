"""The exchange of overrides between members. An override reaches a member in one of three ways:

1. The member that receives a call sends the new record to all others.
2. A member sends its whole table to a member that must not act without it; see `Occasion`. The link keeps the order, so
   the table arrives before the shard or the reply that follows it.
3. Each heartbeat has the hash of the sender's table. If it keeps differing, the receiver requests the buckets that
   differ, one part at a time and from one member at a time.

The sender converts the moment of each erasure to the receiver's clock. It uses an offset that it has measured on
messages from the receiver. Their transit time can only make the moment earlier, which spares a job in doubt, and the
delay of the sender's own message has no effect.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import field, replace
from enum import Enum, auto

from zhero._model.rules.erasures import Erasures
from zhero._model.rules.validation import are_valid_numbers, is_valid_override
from zhero._model.schema.events import PeerMisbehaved
from zhero._model.schema.limits import OVERRIDES_PAGE_COUNT
from zhero._model.schema.members import Incarnation
from zhero._model.schema.overrides import (
    BUCKET_COUNT,
    GetOverrides,
    LimitOverride,
    OverrideUpdates,
    estimate_override_bytes,
    in_pages,
)
from zhero._system.lazy_dataclass import dataclass

from ..effects.buffer import EffectBuffer
from .member_list import Member, MemberList
from .overrides import is_erasure

REQUEST_DELAY_MS = 1_000
"""How long the hashes must differ before a request. A change that is on its way makes them differ briefly."""
REQUEST_TIMEOUT_MS = 10_000
"""How long a member may take to reply, before another member is asked."""


def offset_of_request(sent_at_ms: int, now_ms: int) -> int | None:
    """Return the local clock minus that of a request's sender, plus the transit time. Return None if it is unknown."""
    return now_ms - sent_at_ms if sent_at_ms and are_valid_numbers(sent_at_ms) else None


class Occasion(Enum):
    """A reason to send the whole table to a member whose hash differs. Each applies once to each member."""

    BACKUP = auto()  # This node has the delayed shard, and the member may get it.
    OWNER = auto()  # The member is about to serve the delayed shard, and so to enforce the limits.
    LEAVING = auto()  # This node is leaving, and may be the last one that has some records.
    ERASURES = auto()  # The member is about to serve a shard that may have erased jobs.


@dataclass(slots=True)
class _Peer:
    """This node's view of the table of another member.

    Attributes:
        hash: The hash that the member has announced last.
        has_announced: Whether the member has announced any hash.
        merged_hash: The hash of the last table that this node has merged completely. Such a table has nothing new, even
            if the hashes still differ.
        differs_since_ms: Since when the member's table may have something new, or None.
        erasures: This node's erasures when it last supplied them.
    """

    hash: int = 0
    has_announced: bool = False
    merged_hash: int = 0
    differs_since_ms: int | None = None
    occasions: set[Occasion] = field(default_factory=set[Occasion])
    erasures: Erasures | None = None


@dataclass(slots=True)
class _Request:
    member: Incarnation
    hash: int  # of the member's table when the first part was requested
    until_ms: int


class OverrideSync:
    """Sends overrides to the other members, and requests those that this node has missed."""

    def __init__(self, member_list: MemberList, effects: EffectBuffer) -> None:
        self._member_list = member_list
        self._table = member_list.overrides
        self._effects = effects
        self._peers: dict[Incarnation, _Peer] = {}
        self._request: _Request | None = None

    def _peer(self, member: Incarnation) -> _Peer:
        return self._peers.get(member) or self._peers.setdefault(member, _Peer())

    @property
    def is_requesting(self) -> bool:
        """Whether this node awaits records that it may lack."""
        return self._request is not None

    def forget_member(self, member: Incarnation) -> None:
        self._peers.pop(member, None)
        if self._request is not None and self._request.member == member:
            self._request = None

    def reset_after_rejoin(self) -> None:
        self._peers, self._request = {}, None

    # --- sending ------------------------------------------------------------------------------------------------------

    def announce(self, updates: list[LimitOverride]) -> None:
        """Send new records to all members."""
        for member in self._member_list.others:
            self._send(member, updates)

    def introduce(self, member: Member) -> None:
        """Send a new member the overrides of whole limits. One that limits a task concerns every member's shard."""
        self._send(member, self._table.of_limits.values())

    def supply(self, member: Member, occasion: Occasion, offset_ms: int | None = None) -> None:
        """Send the whole table to a member, unless the member has it or has already got it for this reason.

        Args:
            offset_ms: The `offset_of_request` of the message that gives the occasion.
        """
        peer = self._peer(member.incarnation)
        if occasion is Occasion.ERASURES and peer.erasures is not self._table.erasures:
            peer.erasures = self._table.erasures
            peer.occasions.discard(occasion)
        if occasion not in peer.occasions:
            peer.occasions.add(occasion)
            if peer.hash != self._table.hash:
                is_complete = self._send(member, self._table, offset_ms)
                if occasion is Occasion.ERASURES and not is_complete:
                    peer.occasions.discard(occasion)

    def _send(self, member: Member, records: Iterable[LimitOverride], offset_ms: int | None = None) -> bool:
        """Send records, and return False if the erasures among them were omitted."""
        # The smallest offset includes the least transit time.
        offset_ms = min([it for it in (offset_ms, member.clock_offset_ms) if it is not None], default=None)
        is_complete = True
        for page in in_pages(records):
            if offset_ms is None:
                converted = [record for record in page if not is_erasure(record)]
            else:  # Both clocks are rounded, which must not make a moment later either.
                converted = _shifted(page, -self._member_list.time.wall_offset_ms - offset_ms - 1)
            is_complete &= len(converted) == len(page)
            if converted:
                size = sum(map(estimate_override_bytes, converted))
                self._effects.send_reliable(member.incarnation, OverrideUpdates(converted), size)
        if not is_complete:
            self._effects.send_reliable(member.incarnation, OverrideUpdates([], omits_erasures=True))
        return is_complete

    def handle_request(self, sender: Incarnation, message: GetOverrides, now_ms: int) -> None:
        """Send the next buckets that differ from those of the sender."""
        if len(message.hashes) != BUCKET_COUNT or not 0 <= message.first_bucket < BUCKET_COUNT:
            self._effects.emit(PeerMisbehaved(sender, "the peer sent an invalid request for overrides"))
            return
        hashes, number, records = self._table.bucket_hashes(), message.first_bucket, list[LimitOverride]()
        while number < BUCKET_COUNT and len(records) < OVERRIDES_PAGE_COUNT:
            if hashes[number] != message.hashes[number]:
                records += self._table.bucket(number)
            number += 1
        self._send(self._member_list.members[sender], records, offset_of_request(message.at_ms, now_ms))
        self._effects.send_reliable(sender, OverrideUpdates([], next_bucket=number))

    # --- receiving ----------------------------------------------------------------------------------------------------

    def handle_hash(self, sender: Incarnation, table_hash: int, now_ms: int) -> None:
        """Compare the hash that a member has announced, and request its records if they may be new."""
        peer = self._peer(sender)
        if not peer.has_announced:  # A member that returns may have records which no other member has sent.
            peer.has_announced, peer.differs_since_ms = True, now_ms - REQUEST_DELAY_MS
        peer.hash = table_hash
        if table_hash in (0, self._table.hash, peer.merged_hash):
            peer.differs_since_ms = None
        elif peer.differs_since_ms is None:
            peer.differs_since_ms = now_ms
        elif now_ms >= max(peer.differs_since_ms + REQUEST_DELAY_MS, self._request.until_ms if self._request else 0):
            # If the member does not reply, the others get their turn first.
            peer.differs_since_ms = now_ms + REQUEST_TIMEOUT_MS
            self._request_part(sender, table_hash, 0, now_ms)

    def _request_part(self, member: Incarnation, table_hash: int, first_bucket: int, now_ms: int) -> None:
        self._request = _Request(member, table_hash, now_ms + REQUEST_TIMEOUT_MS)
        message = GetOverrides(self._table.bucket_hashes(), first_bucket, now_ms)
        self._effects.send_reliable(member, message, 9 * BUCKET_COUNT)

    def handle_updates(self, sender: Incarnation, message: OverrideUpdates, now_ms: int) -> None:
        """Store the records of a member, and request the next part if this message ends one."""
        valid = [*filter(is_valid_override, message.overrides)]
        if len(valid) < len(message.overrides):
            self._effects.emit(PeerMisbehaved(sender, "the peer sent invalid overrides of limits"))
        time, request = self._member_list.time, self._request
        self._table.merge(_shifted(valid, time.wall_offset_ms), time.wall_ms(now_ms))
        if message.omits_erasures and request is None:  # Otherwise the sender's hash leads to a request.
            self._request_part(sender, 0, 0, now_ms)
        if message.next_bucket <= 0 or request is None or request.member != sender:
            return
        if message.next_bucket < BUCKET_COUNT:
            self._request_part(sender, request.hash, message.next_bucket, now_ms)
        else:
            peer, self._request = self._peer(sender), None
            peer.merged_hash, peer.differs_since_ms = request.hash, None


def _shifted(records: list[LimitOverride], offset_ms: int) -> list[LimitOverride]:
    """Return the records with the moments of the erasures on another clock."""
    return [replace(it, moment_ms=max(1, it.moment_ms + offset_ms)) if it.moment_ms else it for it in records]
