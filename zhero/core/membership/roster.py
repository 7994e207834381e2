"""Who is here: one row per member, the node's own first, and who was here before.

A member is its life (node, boot, life). Lives of one node are ordered, the later one holds; DEAD and LEFT are final for
a life, so whoever was given up comes back under a new one. Within a life, what has the higher count of refutations
holds; at the same count a suspicion outweighs being alive.

Each member's clock is followed through its heartbeats, so that instants of its shard can be put on this node's clock
when it is taken over: late by what a heartbeat was under way, never early.

State: life -> row of the living (alive or suspect); node -> its living life; life -> those that are gone, the oldest
first. Bounds: `MEMBERS_MAX_COUNT` each. `view` is a hash of who is living, with their join numbers: equal views have
equal hashes. `specs` is what the members can run, all together: what an enqueue and a schedule are checked against.
`mixed` has the tasks that are not the same everywhere -> how many members have another definition than the one that
counts here. `matched` is what jobs wanted since members last changed: who may run that is known.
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
from ..schema.values import Life, Member, NodeId, Pause, Rumour, Standing, TaskSpec, Work
from .pauses import Matches, Pauses, never

CROWD_COUNT = 16
"""Of more members than that, what beats say is not said to each besides."""
HEARD_COUNT = 25
"""A node hears no more beats than about so many in the span of one, however many members there are."""
_OPTIONS_COUNT = 13
"""So many options of a task are known to members of each version: the first ones of `TaskSpec`."""


@dataclass(slots=True)
class Row:
    """A member.

    Attributes:
        life: that of `member`.
        specs: task name -> its definition there; `tasks`: hash of them, as the member says; 0: not heard yet.
        runs: what it may run, of all that jobs have wanted so far (`Roster.match`).
        capacity: of the own row, unfinished jobs that its executor wants to hold.
        slots, busy: how many it wants to hold and does, as its last beat said, or before the first its task table.
        count, joined: see `Rumour`.
        heard_at_ms: when it was last heard, by itself or through another.
        beats_count: number of its last beat; 0: none has arrived, so there was no connection to it yet.
        view: as its last beat said.
        lagging: its loop is late, as a beat said that came at `late_at_ms`. `paused`: its listener is.
        age_ms: how long it had not turned at its last beat.
        full: how much of what it may hold it does, in percent, as its last beat said.
        leaves: it will soon be gone, as it has said with a receipt.
        protocol: what it understands, see `PROTOCOL`; 0: it is of the first release; None: not heard yet.
        behind_ms: what its clock lacks to this node's, or a little more; None: not known yet.
    """

    member: Member
    life: Life
    specs: dict[str, TaskSpec] = field(default_factory=dict[str, TaskSpec])
    runs: set[Work] = field(default_factory=set[Work])
    capacity: int = 0
    tasks: int = 0
    slots: int = 0
    busy: int = 0
    standing: Standing = Standing.ALIVE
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
        """It has said that it has none, or takes no jobs any more."""
        return self.beats_count > 0 and not self.has_workers

    def lacks(self, task: str) -> bool:
        """It has said what it can run, and that is not among it."""
        return self.tasks != 0 and task not in self.specs

    @property
    def rumour(self) -> Rumour:
        """What this node says of it."""
        return Rumour(self.member, self.standing, self.count, self.joined)


@dataclass(slots=True)
class Gone:
    """A life that is over. `standing`: DEAD or LEFT; `sure`: see `Rumour`."""

    member: Member
    standing: Standing
    count: int
    joined: int
    since_ms: int
    behind_ms: int | None = None
    sure: bool = False

    @property
    def rumour(self) -> Rumour:
        """What this node says of it."""
        return Rumour(self.member, self.standing, self.count, self.joined, self.sure)


class Roster:
    """All members that this node knows of."""

    def __init__(self, me: Member, matches: Matches = never) -> None:
        """`matches`: see `Pauses`."""
        self.pauses = Pauses(matches)
        # Nothing about it has still to be heard.
        self.mine = Row(me, me.life, tasks=hash_of({}), beats_count=1, protocol=PROTOCOL)
        self.gone: dict[Life, Gone] = {}
        self.specs: dict[str, TaskSpec] = {}
        self.mixed: dict[str, int] = {}
        # Task -> all parameters that any member has for it, only for tasks whose parameters differ between members.
        self.signatures: dict[str, Definition] = {}
        self.matched: set[Work] = set()
        self.renamed: list[Work] = []  # since the engine last took them
        self.arrived: list[Row] = []  # since the engine last took them
        self.departed: list[Gone] = []
        self.grown_at_ms: int | None = None  # when the last one was added
        self.rows = {me.life: self.mine}
        self._lives: dict[NodeId, Life] = {me.life.node: me.life}
        self._view: int | None = None
        # The living ones but this node, in the order of their lives: the same wherever the same are known. A change
        # makes a new list, so whoever goes through one may remove members.
        self.others: list[Row] = []
        self._peers: list[Row] | None = None

    # --- reading --------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Row]:
        return iter(self.rows.values())

    def __contains__(self, life: Life) -> bool:
        return life in self.rows

    def get(self, life: Life) -> Row | None:
        """The row of a living member."""
        return self.rows.get(life)

    def of_node(self, node: NodeId) -> Row | None:
        """The row of the living life of that node."""
        life = self._lives.get(node)
        return None if life is None else self.rows[life]

    def now(self, life: Life) -> Life | None:
        """The life under which that process is a member at present; None: it is none."""
        row = self.of_node(life.node)
        return row.life if row is not None and row.life.boot == life.boot else None

    def member(self, life: Life) -> Member | None:
        """Whoever lives or lived under that life, as far as it is remembered."""
        row = self.rows.get(life)
        if row is not None:
            return row.member
        if life.node == self.mine.life.node:
            return replace(self.mine.member, life=life)
        gone = self.gone.get(life)
        return None if gone is None else gone.member

    @property
    def peers(self) -> list[Row]:
        """Those of the others that have a join number: they can keep copies, and take over."""
        if self._peers is None:
            self._peers = [row for row in self.others if row.joined]
        return self._peers

    @property
    def beat_times(self) -> int:
        """Times `beat_ms` between two beats of a member, and times `silence_ms` until it is asked after."""
        return beat_times(len(self.rows))

    @property
    def is_crowd(self) -> bool:
        """Whether there are so many that a member does not tell each what its beats tell all, if half a second later:
        when many start at once, most of what they do would be to connect all with all.
        """
        return len(self.rows) > CROWD_COUNT

    @property
    def joined_max(self) -> int:
        """The highest join number of those that are living."""
        return max(row.joined for row in self.rows.values())

    @property
    def view(self) -> int:
        """Hash of the lives that are here, and of their numbers."""
        if self._view is None:
            hashed = blake2b(digest_size=8)
            for (node, boot, life), row in sorted(self.rows.items(), key=lambda item: item[0]):
                hashed.update(node + boot.to_bytes(8) + life.to_bytes(8) + row.joined.to_bytes(8))
            self._view = int.from_bytes(hashed.digest())
        return self._view

    # --- changing -------------------------------------------------------------------------------------------------

    def define(self, specs: Iterable[TaskSpec]) -> dict[str, TaskSpec]:
        """This node's tasks, all of them.

        Returns:
            What `specs` was before.
        """
        self.mine.specs = {spec.name: spec for spec in specs}
        self.rehash()
        return self.gather_specs()

    def rehash(self) -> None:
        """This node's tasks, or what is paused, have changed: its beats say so."""
        self.mine.tasks = hash_of(self.mine.specs, self.pauses.active)

    def gather_specs(self) -> dict[str, TaskSpec]:
        """Somebody's tasks have changed.

        Where members differ on one the highest version counts, of these the own definition, else the oldest member's.

        Returns:
            What `specs` was before.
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

    def match(self, wanted: Set[Work]) -> None:
        """Find out who may run what jobs want: `Row.runs` and `matched` know it from then on.

        Three conditions narrow down the members that have the task. A condition that no member meets is skipped, so
        that a job does not wait for ever for code that a deploy has removed.

        1. The member has workers and runs the same program. If no member has that program, `renamed` reports it.
        2. Its function accepts the job's arguments.
        3. Its `version` of the task is at least that of the job.

        A member without workers counts for the last two: a job from new web code waits for the new workers.

        Cost: next to nothing where members and wishes are those of the last time.
        """
        for work in wanted - self.matched if not wanted <= self.matched else ():
            task, needs = work[0], parse_definition(work[1])
            if task in self.pauses.tasks:
                self.matched.add(work)  # nobody runs it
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
        """Who may run what is to be found out anew."""
        self.matched.clear()
        for row in self.rows.values():
            row.runs.clear()

    def is_outlived(self, life: Life) -> bool:
        """Whether a later life of that node has been here, and is gone: then this one is over, too."""
        return any(gone.node == life.node and gone > life for gone in self.gone)

    def behind_ms(self, life: Life) -> int | None:
        """What that member's clock lacks, or lacked, to this node's; None: its beats were not heard."""
        row = self.rows.get(life)
        if row is not None:
            return row.behind_ms
        gone = self.gone.get(life)
        return None if gone is None else gone.behind_ms

    def name_of(self, life: Life) -> str:
        """As people see it."""
        member = self.member(life)
        return life.node.hex()[:8] if member is None else member.name

    def add(self, told: Rumour, now_ms: int) -> Row | None:
        """A new member; None: there is no room for it."""
        if len(self.rows) >= MEMBERS_MAX_COUNT:
            return None
        life = told.member.life
        row = Row(told.member, life, count=told.count, joined=told.joined, heard_at_ms=now_ms)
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
        """That is what it says of itself."""
        row.count, row.joined = count, joined
        self._view = self._peers = None

    def how_ended(self, life: Life) -> Standing | None:
        """Return DEAD or LEFT for an incarnation that is gone, or None if this node does not know."""
        gone = self.gone.get(life)
        if gone is not None:
            return gone.standing
        # A node requeues its own runs in its journal when it stops gracefully. Any that remain were cut by a crash.
        return Standing.DEAD if life.node == self.mine.life.node else None

    def ended_in_sight(self, life: Life) -> bool:
        """Whether that life has left, or died while it was heard: then it has begun nothing that its backups lack."""
        gone = self.gone.get(life)
        return gone is not None and (gone.sure or gone.standing is Standing.LEFT)

    def remove(self, row: Row, standing: Standing, now_ms: int, *, sure: bool = False) -> None:
        """It is dead, or has left. `sure`: see `Rumour`."""
        del self.rows[row.life]
        del self._lives[row.life.node]
        self._on_changed()
        gone = Gone(row.member, standing, row.count, row.joined, now_ms, row.behind_ms, sure)
        self.departed.append(gone)
        self.bury(gone)

    def bury(self, gone: Gone) -> None:
        """Remember a life that is over; where there are too many, the oldest is forgotten."""
        self.gone.setdefault(gone.member.life, gone)
        if len(self.gone) > MEMBERS_MAX_COUNT:
            del self.gone[next(iter(self.gone))]

    def forget(self, before_ms: int) -> None:
        """Those that are gone since before that moment are not remembered any more."""
        for life in [life for life, gone in self.gone.items() if gone.since_ms < before_ms]:
            del self.gone[life]

    def be_reborn(self) -> None:
        """This node goes on under its next life."""
        mine = self.mine
        node, boot, life = mine.life
        del self.rows[mine.life]
        mine.life = Life(node, boot, life + 1)
        mine.member = replace(mine.member, life=mine.life)
        mine.count = 0
        self.rows = {mine.life: mine, **self.rows}
        self._lives[node] = mine.life
        self._on_changed()

    def check(self) -> None:
        """Raises:
        Bug: rows and lives disagree, or a bound is broken.
        """
        if {life.node: life for life in self.rows} != self._lives or len(self._lives) != len(self.rows):
            raise Bug(f"lives {list(self._lives.values())}, rows {list(self.rows)}")
        if any(life in self.rows for life in self.gone):
            raise Bug("a member is here and gone")
        if len(self.rows) > MEMBERS_MAX_COUNT or len(self.gone) > MEMBERS_MAX_COUNT:
            raise Bug("the roster is too large")


def _differ(one: TaskSpec, other: TaskSpec) -> bool:
    """Whether the two have different options or are different programs. New code or a new version is normal."""
    if one == other:
        return False
    same_options = one == replace(other, function=one.function, definition=one.definition, version=one.version)
    return not (same_options and definition_of(one).is_same_program(definition_of(other)))


def definition_of(spec: TaskSpec) -> Definition:
    """Return what a member has advertised about the task's code."""
    return parse_definition(spec.definition or spec.function)


def beat_times(members: int) -> int:
    """How many times longer than the profile says so many members wait from beat to beat."""
    return 1 + (members - 1) // HEARD_COUNT


def hash_of(specs: dict[str, TaskSpec], pauses: Sequence[Pause] = ()) -> int:
    """Hash of a task table and of what is paused; never 0.

    Members of other versions work it out from the table, and ask again and again where theirs differs. So its text
    does not follow the names in this code, and an option that not all know is left out where it has its default.
    """
    hashed = blake2b(digest_size=8)
    options = list(enumerate(fields(TaskSpec)))
    for name in sorted(specs):
        told = [(place, it, getattr(specs[name], it.name)) for place, it in options]
        text = [f"{it.name}={value!r}" for place, it, value in told if place < _OPTIONS_COUNT or value != it.default]
        hashed.update(f"TaskSpec({', '.join(text)})\n".encode("utf-8", "backslashreplace"))
    for pause in pauses:
        hashed.update(f"paused {pause.task} {pause.at_ms} ".encode("utf-8", "backslashreplace") + pause.where)
    return int.from_bytes(hashed.digest()) or 1
