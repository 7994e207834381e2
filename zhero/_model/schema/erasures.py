"""The call that erases jobs, and its answer (see `calls/erasure.py`)."""

from __future__ import annotations

from dataclasses import field, replace

from zhero._system.lazy_dataclass import dataclass

from .ids import NodeId

ERASURE_NAME = "zhero erasure"
"""The name under which the table of overrides stores an erasure. Its record has the form of a reset."""
KEYS_MAX_COUNT = 1_000
"""The maximum number of keys in one `EraseJobs`."""
REFUSAL_MS = 10_000
"""How long a member goes on refusing the jobs of an erasure whose caller has disappeared."""


@dataclass(slots=True)
class EraseJobs:
    """A query that makes each member store some erasures, and report its progress. It can be repeated freely.

    Attributes:
        keys: See `_model/rules/erasures.py`. Without any, the query changes nothing.
        at_ms: The version of the erasures, which is above the `ErasureState.wall_ms` of an earlier query.
        refuses_jobs: Whether the members refuse new jobs with these tags, until the next query or for `REFUSAL_MS`.
            Otherwise a job that enqueues its successor could stay ahead of every erasure.
        clocks: The `ErasureState.clocks` of an earlier query of the same call. Each is the moment of the erasures on
            its member, so a delay of this query changes nothing. A member that is not listed stores no erasure.
    """

    keys: list[bytes] = field(default_factory=list[bytes])
    at_ms: int = 0
    refuses_jobs: bool = False
    clocks: list[tuple[NodeId, int]] = field(default_factory=list[tuple[NodeId, int]])

    def with_new_members(self, state: ErasureState) -> EraseJobs:
        """Return the query to repeat after an answer. It also lists the members that were not listed before."""
        return replace(self, clocks=[*(dict(state.clocks) | dict(self.clocks)).items()])


@dataclass(slots=True)
class ErasureState:
    """The answer to `EraseJobs`.

    Attributes:
        wall_ms: The latest of the members' wall clocks, or the highest version of an erasure if that is higher.
        count: The number of unfinished and failed jobs that the erasures with the version of the query have removed.
        sweeping: The members whose shards, or their replicas, may still have such jobs.
        scrubbing: The members whose files may still have their data.
        unreachable: The members that did not reply, and the former members that may return with a journal.
        clocks: The wall clock of each member when it replied.
    """

    wall_ms: int
    count: int = 0
    sweeping: list[str] = field(default_factory=list[str])
    scrubbing: list[str] = field(default_factory=list[str])
    unreachable: list[str] = field(default_factory=list[str])
    clocks: list[tuple[NodeId, int]] = field(default_factory=list[tuple[NodeId, int]])
