"""The member list: the live members of the cluster, the departed ones, and the tasks that each member can run.

A member is identified by its incarnation: node id, boot time and rejoin count. The incarnations of one node are
ordered, and the latest one wins. DEAD and LEFT are final states, so a node that was declared dead must rejoin as a new
incarnation. Within an incarnation the higher refute count wins, and at the same count SUSPECT overrides ALIVE.

The list holds at most `MEMBERS_MAX_COUNT` live members and as many departed ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import field, fields, replace
from hashlib import blake2b

from ...errors import Bug
from ..lazy_dataclass import dataclass
from ..limits import MEMBERS_MAX_COUNT
from ..schema.definitions import Definition, parse_definition
from ..schema.gossip import PROTOCOL
from ..schema.values import Incarnation, MemberInfo, MemberState, MemberUpdate, NodeId, Pause, TaskSpec, WorkKey
from .pauses import Matches, Pauses, never

CROWD_COUNT = 16
"""Cluster size above which members rely on heartbeats to announce changes, instead of also sending messages."""
HEARD_COUNT = 25
"""Approximate maximum number of heartbeats that a node receives per `Profile` interval, in a cluster of any size."""
_OPTIONS_COUNT = 13
"""Number of leading `TaskSpec` fields that every release knows."""


@dataclass(slots=True)
class Row:
    """A live member (ALIVE or SUSPECT), as this node sees it.

    Attributes:
        info: The member's name, addresses and version.
        incarnation: Shortcut for `info.incarnation`.
        specs: The member's task table, by task name.
        eligible_work: The kinds of job that the member may run, among those passed to `MemberList.match_workers`.
        capacity: Number of unfinished jobs that the executor wants to hold. Set only for the local member.
        tasks_hash: The hash that the member reports for its task table, or 0 if the table has not arrived yet.
        slots: Number of jobs that the member wants to hold, from its last heartbeat or else from its task table.
        busy: Number of jobs that the member held at its last heartbeat.
        state: ALIVE or SUSPECT. The local member becomes LEFT when it leaves.
        refute_count: How often the member has refuted a suspicion.
        join_number: Position in the order of joining, from 1, or 0 if the member has not joined yet.
        last_seen_at_ms: Time of the last sign that the member is alive, direct or through another member.
        heartbeat_count: Sequence number of the last heartbeat, or 0 if none has arrived yet.
        view_hash: Hash of the member's own member list, from its last heartbeat.
        is_lagging: Whether a recent heartbeat reported that the member's event loop is blocked.
        lagged_at_ms: Arrival time of the last heartbeat that reported a blocked event loop.
        is_listener_paused: Whether the member temporarily accepts no new connections.
        loop_lag_ms: How long the member's event loop had been blocked at its last heartbeat.
        full_percent: How much of its job storage the member used at its last heartbeat.
        is_leaving: Whether the member has announced in a replication ack that it is about to leave.
        protocol: The member's `PROTOCOL` version: 0 for the first release, None if not known yet.
        clock_offset_ms: Local clock minus the member's clock, or None if not known yet. It converts the timestamps of a
            shard that is taken over. It includes the transit time of a heartbeat, so a converted time may be slightly
            late but is never early.
    """

    member: MemberInfo
    life: Incarnation
    specs: dict[str, TaskSpec] = field(default_factory=dict[str, TaskSpec])
    runs: set[WorkKey] = field(default_factory=set[WorkKey])
    capacity: int = 0
    tasks: int = 0
    slots: int = 0
    busy: int = 0
    standing: MemberState = MemberState.ALIVE
    count: int = 0
    joined: int = 0
    heard_at_ms: int = 0
    beats_count: int = 0
    view: int = 0
    lagging: bool = False
    late_at_ms: int = -1 << 62
    paused: bool = False
    age_ms: int = 0
    full: int = 0
    leaves: bool = False
    protocol: int | None = None
    behind_ms: int | None = None

    @property
    def has_workers(self) -> bool:
        return self.capacity > 0 or self.slots > 0

    @property
    def lacks_workers(self) -> bool:
        """Whether the member has reported that it has no workers or accepts no more jobs."""
        return self.beats_count > 0 and not self.has_workers

    def lacks(self, task: str) -> bool:
        """Return whether the member's task table is known and does not contain the task."""
        return self.tasks != 0 and task not in self.specs

    @property
    def rumour(self) -> MemberUpdate:
        """The update that describes this member to other nodes."""
        return MemberUpdate(self.member, self.standing, self.count, self.joined)


@dataclass(slots=True)
class Gone:
    """The tombstone of an incarnation that has died or left. See `Member` and `MemberUpdate` for the fields."""

    member: MemberInfo
    standing: MemberState
    count: int
    joined: int
    since_ms: int
    behind_ms: int | None = None
    sure: bool = False

    @property
    def rumour(self) -> MemberUpdate:
        """The update that describes this departure to other nodes."""
        return MemberUpdate(self.member, self.standing, self.count, self.joined, self.sure)


class Roster:
    """All members that this node knows, including itself.

    Attributes:
        local: The entry of this node.
        members: The live members by incarnation, starting with this node.
        others: The live members except this node, sorted by incarnation so that all nodes use the same order. A change
            creates a new list, so callers may remove members while they iterate.
        departed: Tombstones by incarnation, oldest first.
        specs: The tasks of all members together. Enqueue calls and schedules are checked against them.
        mismatch_counts: For each task, the number of members whose definition conflicts with the one in `specs`.
        matched_work: The kinds of job for which `Member.eligible_work` is up to date.
    """

    def __init__(self, me: MemberInfo, matches: Matches = never) -> None:
        self.pauses = Pauses(matches)
        # The local entry is complete from the start: it does not wait for a heartbeat or a task table.
        self.mine = Row(me, me.incarnation, tasks=hash_of({}), beats_count=1, protocol=PROTOCOL)
        self.gone: dict[Incarnation, Gone] = {}
        self.specs: dict[str, TaskSpec] = {}
        self.mixed: dict[str, int] = {}
        # Task -> all parameters that any member has for it, only for tasks whose parameters differ between members.
        self.signatures: dict[str, Definition] = {}
        self.matched: set[WorkKey] = set()
        self.renamed: list[WorkKey] = []  # cleared by the reader
        self.arrived: list[Row] = []  # cleared by the engine, like `new_departures`
        self.departed: list[Gone] = []
        self.grown_at_ms: int | None = None
        self.rows = {me.incarnation: self.mine}
        self._lives: dict[NodeId, Incarnation] = {me.incarnation.node: me.incarnation}
        self._view: int | None = None
        self.others: list[Row] = []
        self._peers: list[Row] | None = None

    # --- reading --------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Row]:
        return iter(self.rows.values())

    def __contains__(self, life: Incarnation) -> bool:
        return life in self.rows

    def get(self, life: Incarnation) -> Row | None:
        """Return the live member with this incarnation, or None."""
        return self.rows.get(life)

    def of_node(self, node: NodeId) -> Row | None:
        """Return the live member with this node id, or None."""
        life = self._lives.get(node)
        return None if life is None else self.rows[life]

    def now(self, life: Incarnation) -> Incarnation | None:
        """Return the incarnation under which the same process is a member now, or None if it is not a member."""
        row = self.of_node(life.node)
        return row.life if row is not None and row.life.boot == life.boot else None

    def member(self, life: Incarnation) -> MemberInfo | None:
        """Return the details of a live or departed incarnation, or None if it is unknown."""
        row = self.rows.get(life)
        if row is not None:
            return row.member
        if life.node == self.mine.life.node:
            return replace(self.mine.member, incarnation=life)
        gone = self.gone.get(life)
        return None if gone is None else gone.member

    @property
    def peers(self) -> list[Row]:
        """The other members that have finished joining. Only they can keep replicas and take over shards."""
        if self._peers is None:
            self._peers = [row for row in self.others if row.joined]
        return self._peers

    @property
    def beat_times(self) -> int:
        """The factor by which the heartbeat interval and the silence timeout grow at the current cluster size."""
        return beat_times(len(self.rows))

    @property
    def is_crowd(self) -> bool:
        """Whether the cluster has more than `LARGE_CLUSTER_COUNT` members.

        In a large cluster a node does not send each member what its next heartbeat announces anyway. Otherwise many
        nodes that start together would spend most of their time connecting to one another.
        """
        return len(self.rows) > CROWD_COUNT

    @property
    def joined_max(self) -> int:
        """The highest join number among the live members."""
        return max(row.joined for row in self.rows.values())

    @property
    def view(self) -> int:
        """A hash of the live incarnations and their join numbers. Nodes with equal member lists have equal hashes."""
        if self._view is None:
            hashed = blake2b(digest_size=8)
            for (node, boot, life), row in sorted(self.rows.items(), key=lambda item: item[0]):
                hashed.update(node + boot.to_bytes(8) + life.to_bytes(8) + row.joined.to_bytes(8))
            self._view = int.from_bytes(hashed.digest())
        return self._view

    # --- changing -------------------------------------------------------------------------------------------------

    def define(self, specs: Iterable[TaskSpec]) -> dict[str, TaskSpec]:
        """Replace this node's task table.

        Returns:
            The previous contents of `specs`.
        """
        self.mine.specs = {spec.name: spec for spec in specs}
        self.rehash()
        return self.gather_specs()

    def rehash(self) -> None:
        """Recompute the hash that heartbeats announce, after this node's tasks or the pauses have changed."""
        self.mine.tasks = hash_of(self.mine.specs, self.pauses.active)

    def gather_specs(self) -> dict[str, TaskSpec]:
        """Rebuild `specs` from the task tables of all members.

        If members define a task differently, the highest version wins. Among equal versions this node's definition
        wins, and then that of the oldest member.

        Returns:
            The previous contents of `specs`.
        """
        before = dict(self.specs)
        self.specs.clear()
        self.rematch()
        tables: dict[int, dict[str, TaskSpec]] = {}
        counts = Counter(row.tasks for row in self.rows.values())
        for row in sorted(self.rows.values(), key=lambda row: (row is not self.mine, row.joined, row.life)):
            tables.setdefault(row.tasks, row.specs)
        for specs in tables.values():
            for spec in specs.values():
                if spec.version > self.specs.setdefault(spec.name, spec).version:
                    self.specs[spec.name] = spec
        mixed: Counter[str] = Counter()
        for table, specs in tables.items():
            mixed.update({name: counts[table] for name, spec in specs.items() if _differ(spec, self.specs[name])})
        self.mixed = dict(mixed)
        self.signatures.clear()
        for name in self.specs if len(tables) > 1 else ():
            found = [definition_of(specs[name]) for specs in tables.values() if name in specs]
            signatures = {(it.required, it.optional) for it in found if it.has_signature}
            if len(signatures) > 1:
                names = sorted({name for required, optional in signatures for name in (*required, *optional)})
                self.signatures[name] = Definition(optional=tuple(names), has_signature=True)
        return before

    def match(self, wanted: Set[WorkKey]) -> None:
        """Work out which members may run each kind of job, and record the result in `Member.eligible_work`.

        Three conditions narrow down the members that have the task. A condition that no member meets is skipped, so
        that a job does not wait for ever for code that a deploy has removed.

        1. The member has workers and runs the same program. If no member has that program, `unmatched_programs` reports
           it.
        2. Its function accepts the job's arguments.
        3. Its `version` of the task is at least that of the job.

        A member without workers counts for the last two: a job from new web code waits for the new workers.

        The result is cached until `clear_matches` is called.
        """
        for work in wanted - self.matched if not wanted <= self.matched else ():
            task, needs = work[0], parse_definition(work[1])
            if task in self.pauses.tasks:
                self.matched.add(work)  # no member may run a paused task
                continue
            able = [row for row in self.rows.values() if task in row.specs]
            same = [row for row in able if definition_of(row.specs[task]).is_same_program(needs)]
            if able and not same:
                self.renamed.append((task, needs.function))
            if not all(row.lacks_workers for row in same):
                able = same
            able = [row for row in able if definition_of(row.specs[task]).accepts(needs)] or able
            able = [row for row in able if row.specs[task].version >= needs.version] or able
            if work[1]:
                able = [row for row in able if not row.lacks_workers] or able
            for row in able:
                row.runs.add(work)
            self.matched.add(work)

    def rematch(self) -> None:
        """Discard the cached results of `match_workers`."""
        self.matched.clear()
        for row in self.rows.values():
            row.runs.clear()

    def is_outlived(self, life: Incarnation) -> bool:
        """Return whether a later incarnation of the same node has already departed, which makes this one obsolete."""
        return any(gone.node == life.node and gone > life for gone in self.gone)

    def behind_ms(self, life: Incarnation) -> int | None:
        """Return the local clock minus the clock of a live or departed member, or None if it is not known."""
        row = self.rows.get(life)
        if row is not None:
            return row.behind_ms
        gone = self.gone.get(life)
        return None if gone is None else gone.behind_ms

    def name_of(self, life: Incarnation) -> str:
        """Return the member's display name, or the start of its node id if the member is unknown."""
        member = self.member(life)
        return life.node.hex()[:8] if member is None else member.name

    def add(self, told: MemberUpdate, now_ms: int) -> Row | None:
        """Add a new member and return its entry, or return None if the list is full."""
        if len(self.rows) >= MEMBERS_MAX_COUNT:
            return None
        life = told.member.incarnation
        row = Row(told.member, life, count=told.refute_count, joined=told.join_number, heard_at_ms=now_ms)
        self.rows[life] = row
        self._lives[life.node] = life
        self._on_changed()
        self.arrived.append(row)
        self.grown_at_ms = now_ms
        return row

    def _on_changed(self) -> None:
        self.others = [self.rows[life] for life in sorted(self.rows) if life != self.mine.life]
        self._view = self._peers = None

    def number(self, row: Row, count: int, joined: int) -> None:
        """Store a member's refute count and join number."""
        row.count, row.joined = count, joined
        self._view = self._peers = None

    def how_ended(self, life: Incarnation) -> MemberState | None:
        """Return DEAD or LEFT for an incarnation that is gone, or None if this node does not know."""
        gone = self.gone.get(life)
        if gone is not None:
            return gone.standing
        # A node requeues its own runs in its journal when it stops gracefully. Any that remain were cut by a crash.
        return MemberState.DEAD if life.node == self.mine.life.node else None

    def ended_in_sight(self, life: Incarnation) -> bool:
        """Return whether the incarnation left gracefully or was seen to crash, and did not just become unreachable.

        If so, it has started no job that its backups do not know about.
        """
        gone = self.gone.get(life)
        return gone is not None and (gone.sure or gone.standing is MemberState.LEFT)

    def remove(self, row: Row, standing: MemberState, now_ms: int, *, sure: bool = False) -> None:
        """Remove a member that has died or left, and keep a tombstone. See `MemberUpdate` for `is_confirmed`."""
        del self.rows[row.life]
        del self._lives[row.life.node]
        self._on_changed()
        gone = Gone(row.member, standing, row.count, row.joined, now_ms, row.behind_ms, sure)
        self.departed.append(gone)
        self.bury(gone)

    def bury(self, gone: Gone) -> None:
        """Record a departed incarnation. If there are too many tombstones, drop the oldest."""
        self.gone.setdefault(gone.member.incarnation, gone)
        if len(self.gone) > MEMBERS_MAX_COUNT:
            del self.gone[next(iter(self.gone))]

    def forget(self, before_ms: int) -> None:
        """Drop the tombstones of members that departed before the given time."""
        for life in [life for life, gone in self.gone.items() if gone.since_ms < before_ms]:
            del self.gone[life]

    def be_reborn(self) -> None:
        """Switch the local member to its next incarnation."""
        mine = self.mine
        node, boot, life = mine.life
        del self.rows[mine.life]
        mine.life = Incarnation(node, boot, life + 1)
        mine.member = replace(mine.member, incarnation=mine.life)
        mine.count = 0
        self.rows = {mine.life: mine, **self.rows}
        self._lives[node] = mine.life
        self._on_changed()

    def check(self) -> None:
        """Check the invariants of the member list.

        Raises:
            Bug: The indexes disagree, or a size limit is exceeded.
        """
        if {life.node: life for life in self.rows} != self._lives or len(self._lives) != len(self.rows):
            raise Bug(f"the node index {list(self._lives.values())} does not match the members {list(self.rows)}")
        if any(life in self.rows for life in self.gone):
            raise Bug("a member is both live and departed")
        if len(self.rows) > MEMBERS_MAX_COUNT or len(self.gone) > MEMBERS_MAX_COUNT:
            raise Bug("the member list is too large")


def _differ(one: TaskSpec, other: TaskSpec) -> bool:
    """Return whether two specs have different options or belong to different programs.

    A difference in code or version alone is normal during a deploy, and is not a conflict.
    """
    if one == other:
        return False
    same_options = one == replace(other, function=one.function, definition=one.definition, version=one.version)
    return not (same_options and definition_of(one).is_same_program(definition_of(other)))


def definition_of(spec: TaskSpec) -> Definition:
    """Return what a member has advertised about the task's code."""
    return parse_definition(spec.definition or spec.function)


def beat_times(members: int) -> int:
    """Return the factor by which the heartbeat interval grows in a cluster of this size."""
    return 1 + (members - 1) // HEARD_COUNT


def hash_of(specs: dict[str, TaskSpec], pauses: Sequence[Pause] = ()) -> int:
    """Return a non-zero hash of a task table and the active pauses.

    Members of different releases compare this hash, and keep requesting a table whose hash differs from theirs. The
    hashed text must therefore stay the same from release to release. It contains the field names of `TaskSpec` and the
    reprs of `LimitSpec` and `UniqueRule`.
    """
    hashed = blake2b(digest_size=8)
    options = list(enumerate(fields(TaskSpec)))
    for name in sorted(specs):
        told = [(place, it, getattr(specs[name], it.name)) for place, it in options]
        # A field that older releases do not know is left out while it has its default value.
        text = [f"{it.name}={value!r}" for place, it, value in told if place < _OPTIONS_COUNT or value != it.default]
        hashed.update(f"TaskSpec({', '.join(text)})\n".encode("utf-8", "backslashreplace"))
    for pause in pauses:
        hashed.update(f"paused {pause.task} {pause.at_ms} ".encode("utf-8", "backslashreplace") + pause.where)
    return int.from_bytes(hashed.digest()) or 1
