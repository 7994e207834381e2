"""The slot pools of a member. `schema/queues.py` explains how they relate to named queues."""

from __future__ import annotations

from ..schema.members import Incarnation
from ..schema.values import WorkKey

WorkerKey = tuple[Incarnation, str]
"""A member and the name of one of its pools. The dispatcher treats each such pair as a separate worker."""


class SlotPool:
    """The slots that a member reserves for one queue, or for all other queues.

    Attributes:
        slots: The number of jobs that the pool runs at once.
        capacity: The number of unfinished jobs that the pool accepts at once. Set only for the local member.
        eligible_work: The part of `Member.eligible_work` that runs in this pool.
    """

    __slots__ = ("capacity", "eligible_work", "incarnation", "key", "name", "slots")

    def __init__(self, incarnation: Incarnation, name: str) -> None:
        self.name = name
        self.slots = self.capacity = 0
        self.eligible_work: set[WorkKey] = set()
        self.set_incarnation(incarnation)

    def set_incarnation(self, incarnation: Incarnation) -> None:
        self.incarnation = incarnation
        self.key: WorkerKey = incarnation, self.name
