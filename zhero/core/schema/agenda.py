"""Who has something to do says so, and `Engine.settle` asks nobody else.

Most inputs concern two or three of some twenty protocols, and to ask the others was a third of what a job cost. So a
protocol that is left with work puts itself on the agenda, and takes itself off when it has none. What a shard is left
with lies in the shard, where the engine sees it without a call: `endings`, `withheld`, `pending`.

To be on the agenda in vain costs time and nothing else. To be missing there is a bug: the `check` of each protocol
compares its item with the truth, in each simulated world. What only time changes is not here: it has a deadline.
"""

from __future__ import annotations


class Agenda:
    """What the next settling has to see to.

    Attributes:
        cluster: anything but the plain way of jobs: members, homes, who keeps copies, questions to all. These depend on
            one another and change seldom, so they are one item, with which everybody is asked. It stays for as long as
            a shard lacks its home or a copy.
        receipts: a home is to hear how far its copy reaches.
        lending: a grant is to be said, or a member that has offered room waits for an answer.
        loans: homes are to hear of their runs, or stand in line for a slot.
        journal: something is to be written.
    """

    __slots__ = ("cluster", "journal", "lending", "loans", "receipts")

    def __init__(self) -> None:
        self.cluster = True
        self.receipts = self.lending = self.loans = self.journal = False
