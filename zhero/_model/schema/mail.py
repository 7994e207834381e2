"""The *mailbox* of a job, and the *letters* in it: its messages, its children, their outcomes, and its own parent.

A mailbox is a part of its job's record, so it is replicated, journaled, handed off and exported with the job. It does
not show which letters the job has read. Only the job's step record does, so the two cannot disagree after a merge.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from enum import Enum
from functools import lru_cache, reduce
from itertools import batched, islice
from operator import attrgetter
from typing import NamedTuple

from zhero._system.lazy_dataclass import dataclass

from .ids import NO_JOB, JobId, keyed_id
from .values import Header, Outcome

LETTER_BYTES = 120
"""The size that is counted for a letter in addition to its data, so that the number of letters is bounded."""
AWAITED_PREFIX = b"\xc1mail1"
"""The beginning of the result of a run that is suspended until a letter arrives. No encoded value begins so."""
_MARK_BYTES = 8
_MARK_MASK = (1 << 63) - 1


class LetterKind(Enum):
    """The kinds of letters. Their texts are stored."""

    PLAIN = "plain"
    QUEUED = "queued"
    SPENT = "spent"
    """A plain message that the job has read before it started afresh. It keeps its value only for a merge."""
    KEY = "key"
    """What remains of such a queued message for some time, so that a repeated `send` adds nothing."""
    CHILD = "child"
    """The link to a child. It is stored before the child exists, so that the end of the parent finds the child."""
    PARENT = "parent"
    OUTCOME = "outcome"
    DOUBT = "doubt"
    """The finding that a child is gone without an outcome. Only the parent's run knows whether it was enqueued."""

    __hash__ = object.__hash__


_SPENT_KINDS = {LetterKind.PLAIN: LetterKind.SPENT, LetterKind.QUEUED: LetterKind.KEY}
_UNREAD_KINDS = {spent: unread for unread, spent in _SPENT_KINDS.items()}
MESSAGE_KINDS = (LetterKind.PLAIN, LetterKind.QUEUED)
READABLE_KINDS = frozenset((*MESSAGE_KINDS, LetterKind.SPENT, LetterKind.OUTCOME, LetterKind.DOUBT))
"""The kinds of letters that a run gets."""


@dataclass(slots=True)
class NewJob:
    """The job that a message starts if no job with the custom id in `header` is left to read it.

    Attributes:
        hops: How many jobs have ended without reading the message.
        has_started: Whether the message has started the job that now has it.
    """

    header: Header
    params: bytes
    hops: int = 0
    has_started: bool = False

    @property
    def first_job(self) -> JobId:
        return keyed_id(self.header.task, self.header.key)


@dataclass(slots=True)
class Letter:
    """One item of a mailbox. It is never modified.

    Attributes:
        id: The identity that the sender has given it. A mailbox has one letter with each id.
        value: The encoded value of a message, unless it has the unparsed `text` from a command line.
        sender: A random number of the `send` call, which can arrive twice after a failover.
        number: For a plain message, how many earlier ones with its id the job has rejected. For a queued message of
            zhero 0.5.0, its position plus 1, by which the step records of that release refer to it.
        job: The child or the parent that the letter is about.
        at_us: The time of day at which the cluster has accepted the letter, or 0 until then. It orders the mailbox.
        log_id: With `index`, the log entry that has added the letter to its mailbox (see `shard/lineage.py`).
    """

    kind: LetterKind
    id: JobId
    name: str = ""
    key: str = ""
    value: bytes = b""
    text: str | None = None
    sender: int = 0
    number: int = 0
    job: JobId = NO_JOB
    outcome: Outcome | None = None
    start: NewJob | None = None
    at_us: int = 0
    log_id: int = 0
    index: int = 0

    @property
    def address(self) -> int:
        """What a run waits for in order to get this letter."""
        return address_of_name(self.name) if self.name else address_of_child(self.job)

    @property
    def mark(self) -> int:
        """A hash of the letter, which also differs between a letter and its replacement."""
        return (self.id ^ self.at_us * 0x9E37_79B9_7F4A_7C15) & _MARK_MASK

    @property
    def size(self) -> int:
        size = LETTER_BYTES + len(self.name) + len(self.key) + len(self.value) + len(self.text or "")
        if self.start is not None:
            size += LETTER_BYTES + len(self.start.params) + self.start.header.carried_bytes
        return size if self.outcome is None else size + self.outcome.size

    @property
    def has_value(self) -> bool:
        return bool(self.value) or self.text is not None

    def as_spent(self) -> Letter:
        return replace(self, kind=_SPENT_KINDS.get(self.kind, self.kind))

    def as_unread(self) -> Letter:
        """Undo `as_spent`, unless the letter has lost its value."""
        return replace(self, kind=_UNREAD_KINDS.get(self.kind, self.kind)) if self.has_value else self

    @property
    def receipt(self) -> JobId:
        """The id by which a shard remembers a letter with `start` after its job has ended."""
        assert self.start is not None
        return self.receipt_after(self.start.hops)

    def receipt_after(self, hops: int) -> JobId:
        assert self.start is not None
        # A key stands for all calls that have it. Once it is forgotten, another call with it is a new message.
        identity = self.id if self.key and not hops else self.id ^ self.sender
        return keyed_id(f"receipt {hops}", f"{self.start.first_job} {identity}")


@lru_cache(maxsize=1_000)
def address_of_name(name: str) -> int:
    return keyed_id("address", name) & _MARK_MASK


def address_of_child(child: JobId) -> int:
    return child & _MARK_MASK


def message_id(name: str, key: str) -> JobId:
    """Return the id of a plain message, or of a queued message that has a key."""
    return keyed_id(f"message {name}", key)


def link(kind: LetterKind, job: JobId) -> Letter:
    """Return the only letter of this kind that a mailbox can have about a child or a parent."""
    return Letter(kind, JobId(job ^ (kind is LetterKind.DOUBT)), job=job)


def digest_of(letters: Iterable[Letter]) -> int:
    return reduce(int.__xor__, [letter.mark for letter in letters], 0)


class Mailbox:
    """The letters of one job, oldest first. It is never modified, so the copies of a record can share it.

    Attributes:
        size: The total `Letter.size`.
        digest: The `digest_of` all letters.
    """

    __slots__ = ("_letters", "digest", "size")

    def __init__(self, letters: Iterable[Letter] = ()) -> None:
        self._letters = {letter.id: letter for letter in letters}
        self.size = sum([letter.size for letter in self])
        self.digest = digest_of(self)

    def __iter__(self) -> Iterator[Letter]:
        return iter(self._letters.values())

    def __len__(self) -> int:
        return len(self._letters)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Mailbox) and self._letters == other._letters

    def __hash__(self) -> int:
        return self.digest

    def __repr__(self) -> str:
        return f"<Mailbox of {len(self)} letters>"  # The values can be sensitive.

    def get(self, letter: JobId) -> Letter | None:
        return self._letters.get(letter)

    def last(self, count: int) -> list[Letter]:
        return [*islice(reversed(self._letters.values()), count)][::-1]

    @property
    def last_at_us(self) -> int:
        return next(reversed(self._letters.values())).at_us if self._letters else 0

    def changed(self, added: Collection[Letter], removed: Iterable[JobId] = ()) -> Mailbox:
        """Return a mailbox without some letters and with others, each of which replaces a letter with its id."""
        new, letters, at_us = Mailbox(added), self._letters.copy(), self.last_at_us
        gone = [old for key in (*removed, *new._letters) if (old := letters.pop(key, None)) is not None]
        is_in_order = all(at_us < (at_us := letter.at_us) for letter in new)
        letters |= new._letters
        new._letters = letters if is_in_order else {it.id: it for it in sorted(letters.values(), key=_ORDER)}
        new.size += self.size - sum([letter.size for letter in gone])
        new.digest ^= self.digest ^ digest_of(gone)
        return new

    def open_links(self) -> list[Letter]:
        """Return the links to the children that are not known to have succeeded. A failed one can be retried."""
        succeeded = {letter.job for letter in self if letter.outcome is not None and letter.outcome.is_success}
        return [letter for letter in self if letter.kind is LetterKind.CHILD and letter.job not in succeeded]


_ORDER = attrgetter("at_us", "id")
NO_MAIL = Mailbox()


class MailUse(NamedTuple):
    """What a job's step record shows about its mailbox.

    Attributes:
        used: The ids of the messages that the job has read or skipped, and of the links that its calls refer to.
        rejections: For the id of each plain message, how often its value has not fit the receiver's type.
    """

    used: Collection[JobId]
    rejections: dict[JobId, int]


def pack_awaited(digests: dict[int, int]) -> bytes:
    """Describe what a suspended run waits for, given the digest of the letters that it has seen at each address."""
    seen = reduce(int.__xor__, digests.values(), 0)
    return AWAITED_PREFIX + b"".join([it.to_bytes(_MARK_BYTES) for it in (seen, *digests)])


def has_awaited_letter(awaited: bytes, mailbox: Mailbox, new: Iterable[Letter]) -> bool:
    """Return whether a job has a letter that its suspended run waits for and has not seen, if that may be in `new`."""
    if not awaited.startswith(AWAITED_PREFIX):  # zhero 0.5.0 has suspended the job.
        return any(letter.kind in READABLE_KINDS for letter in new)
    seen, *listed = map(int.from_bytes, batched(awaited[len(AWAITED_PREFIX) :] or b"\0", _MARK_BYTES, strict=False))
    addresses = set(listed)

    def is_awaited(letter: Letter) -> bool:
        return letter.kind in READABLE_KINDS and letter.address in addresses

    return any(map(is_awaited, new)) and digest_of(filter(is_awaited, mailbox)) != seen
