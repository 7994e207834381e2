"""The dead members that may still be running, and may accept jobs of which this side of a partition knows nothing.

A host that has failed looks the same, so a record lasts until its node or its data directory is back, or for
`LOSS_TTL_MS`. Every member keeps the records in its journal and passes them to new members, so they outlast a deploy.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Protocol

from zhero._model.schema.health import MissingMember
from zhero._model.schema.limits import LOSSES_MAX_COUNT
from zhero._model.schema.members import Incarnation

from .losses import is_recent


class _Member(Protocol):
    incarnation: Incarnation
    directory_id: int


class MissingMembers:
    """The members that have recently become unreachable. Merging is commutative and idempotent.

    Attributes:
        known: All records, oldest first. They include those that were found, so that an outdated record cannot return.
    """

    def __init__(self) -> None:
        self.known: list[MissingMember] = []

    def has_any(self, members: Collection[_Member], wall_ms: int) -> bool:
        """Return whether a member is missing, and none of these live members continues its work."""
        return any(
            is_recent(record.at_ms, wall_ms) and not (record.is_found or any(_continues(it, record) for it in members))
            for record in self.known
        )

    def handle_stopped(self, member: _Member) -> None:
        """Keep the records that a member has continued from counting again, now that it has stopped for certain."""
        self.known = [replace(it, is_found=True) if _continues(member, it) else it for it in self.known]

    def merge(self, records: Iterable[MissingMember], wall_ms: int) -> None:
        """Add records, and drop those that are too old or too many."""
        ranked = sorted([*self.known, *records], key=lambda it: (it.is_found, -it.at_ms, it.directory_id))
        merged = {record.member: record for record in ranked if is_recent(record.at_ms, wall_ms)}
        self.known = sorted(merged.values(), key=lambda it: (it.at_ms, it.member))[-LOSSES_MAX_COUNT:]


def _continues(member: _Member, record: MissingMember) -> bool:
    # A node keeps its id only together with its memory or its journal.
    return member.incarnation.node == record.member.node or member.directory_id == record.directory_id != 0
