"""The member list: the live members of the cluster, the departed ones, and the tasks that each member can run.

A member is identified by its incarnation: node id, boot time and rejoin count. The incarnations of one node are
ordered, and the latest one wins. DEAD and LEFT are final states, so a node that was declared dead must rejoin as a new
incarnation. A member raises its *refute count* each time it denies being dead. Of two updates about one incarnation,
the update with the higher count wins. At the same count, SUSPECT overrides ALIVE.

The list holds at most `MEMBERS_MAX_COUNT` live members and as many departed ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import field, fields, replace
from hashlib import blake2b

from zhero._model.rules import releases
from zhero._model.rules.codec import NO_CODEC, Codec
from zhero._model.schema.definitions import Definition, name_among, parse_definition
from zhero._model.schema.health import MissingMember
from zhero._model.schema.ids import NodeId
from zhero._model.schema.limits import MEMBERS_MAX_COUNT
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate, ShardSummary
from zhero._model.schema.queues import ANY_QUEUE, PoolSlots
from zhero._model.schema.values import Header, Pause, TaskSpec, WorkKey
from zhero._model.schema.waits import FullTasks, is_full
from zhero._system.errors import Bug
from zhero._system.lazy_dataclass import dataclass

from ..effects.time import Time
from .losses import LossList
from .missing import MissingMembers
from .overrides import Overrides
from .pauses import Pauses
from .renames import Renames, under_old_name
from .shutdown import Shutdown, Stage

LARGE_CLUSTER_COUNT = 16
"""The number of members above which a cluster counts as large.

To reduce traffic, members of a large cluster announce some changes only in their heartbeats.
"""
HEARTBEATS_PER_INTERVAL_COUNT = 25
"""The approximate maximum number of heartbeats that a node receives per `Profile.heartbeat_ms`.

If the cluster has more members than this number, each member sends its heartbeats less often.
"""
MATCHES_MAX_COUNT = 10_000
"""The maximum number of kinds of jobs whose workers are cached. Callers can invent any number of queue names.

At this number, the cache is cleared.
"""
_ALWAYS_HASHED_COUNT = 13
"""How many fields of `TaskSpec`, counted from the first, are always included in the hash of a member's tasks.

These fields exist in every zhero release. Each remaining field is included only if it differs from its default.
"""
_MAY_DIFFER = (
    "shape",
    "function",
    "definition",
    "version",
    "interruptible",
    "in_child",
    "batch_size",
    "batch_wait_ms",
    "batch_waiting_count",
    "sensitive",
)
"""The fields of `TaskSpec` that follow from one member's code, so that members need not agree on them."""
WorkerKey = tuple[Incarnation, str]
"""A member and the name of one of its pools. The dispatcher treats each such pair as a separate worker."""


class SlotPool:
    """The slots that a member reserves for one queue, or for all other queues (see `_model/schema/queues.py`).

    Attributes:
        slots: The number of jobs that the pool runs at once.
        capacity: The number of unfinished jobs that the pool accepts at once. Set only for the local member.
        eligible_work: The part of `Member.eligible_work` that runs in this pool, and that the member may start now.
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


@dataclass(slots=True)
class Member:
    """A live member (ALIVE or SUSPECT), as this node sees it.

    Attributes:
        info: The member's name, addresses and version.
        incarnation: Shortcut for `info.incarnation`.
        specs: The tasks that the member defines (its *task table*), by task name.
        eligible_work: The kinds of jobs that the member may run, as computed by `MemberList.match_workers`.
        pools: The member's slot pools, by name. There is at least one.
        pool_list: The values of `pools`.
        tasks_hash: The hash that the member reports for its task table, or 0 if the table has not arrived yet.
        slots: Number of jobs that the member accepts at once, from its last heartbeat or else from its task table.
        busy: Number of jobs that were assigned to the member at its last heartbeat.
        state: ALIVE or SUSPECT. The local member becomes LEFT when it leaves.
        refute_count: How many times the member has denied a suspicion that it is dead.
        join_number: Position in the order of joining, from 1, or 0 if the member has not joined yet.
        last_seen_at_ms: Time of the last sign that the member is alive, direct or through another member.
        vouched_at_ms: When an indirect ping of the member last succeeded, or None.
        reappeared_at_ms: When contact with the member last resumed after a long silence or a local pause, or None.
        awaits_return_pong: Whether the member has pinged this node, and has not answered this node's ping since.
        was_reached: Whether a connection from this node to the member has ever worked.
        heartbeat_count: Sequence number of the last heartbeat, or 0 if none has arrived yet.
        view_hash: Hash of the member's own member list, from its last heartbeat.
        is_lagging: Whether a recent heartbeat reported that the member's event loop is blocked.
        is_silent: Whether the member is a backup of this node, and its acknowledgement is overdue.
        lagged_at_ms: Arrival time of the last heartbeat that reported a blocked event loop.
        is_listener_paused: Whether the member temporarily accepts no new connections.
        loop_lag_ms: How long the member's event loop had been blocked at its last heartbeat.
        full_percent: How much of its job storage the member used at its last heartbeat.
        is_leaving: Whether the member has announced in a replication ack that it is about to leave.
        clock_offset_ms: The local clock minus the member's clock, or None if not measured yet.
        clock_measured_at_ms: When that offset was last updated.
        shards: The member's shards at its last heartbeat.
        is_taking_over: Whether the member had a replica without a primary at its last heartbeat.
        directory_id, machine_id, is_slow, slow_task, is_cold: See `Heartbeat`.
        full_tasks: See `FullTasks`. Another member reports them only after it has got such a job from this node.
    """

    info: MemberInfo
    incarnation: Incarnation
    specs: dict[str, TaskSpec] = field(default_factory=dict[str, TaskSpec])
    eligible_work: set[WorkKey] = field(default_factory=set[WorkKey])
    pools: dict[str, SlotPool] = field(default_factory=dict[str, SlotPool])
    pool_list: tuple[SlotPool, ...] = ()
    has_several_pools: bool = False
    tasks_hash: int = 0
    slots: int = 0
    busy: int = 0
    state: MemberState = MemberState.ALIVE
    refute_count: int = 0
    join_number: int = 0
    last_seen_at_ms: int = 0
    reappeared_at_ms: int | None = None
    vouched_at_ms: int | None = None
    awaits_return_pong: bool = False
    heartbeat_count: int = 0
    was_reached: bool = False
    view_hash: int = 0
    is_lagging: bool = False
    is_silent: bool = False
    lagged_at_ms: int = -1 << 62
    is_listener_paused: bool = False
    loop_lag_ms: int = 0
    full_percent: int = 0
    is_leaving: bool = False
    # This converts the timestamps of a shard that is taken over. The offset includes the transit time of a heartbeat,
    # so a converted time may be slightly late but is never early.
    clock_offset_ms: int | None = None
    clock_measured_at_ms: int = 0
    shards: tuple[ShardSummary, ...] = ()
    is_taking_over: bool = False
    directory_id: int = 0
    machine_id: int = 0
    is_slow: bool = False
    slow_task: str = ""
    is_cold: bool = True
    full_tasks: FullTasks = field(default_factory=dict[str, int])

    def __post_init__(self) -> None:
        self.set_pools([ANY_QUEUE])

    def set_pools(self, names: Iterable[str]) -> None:
        """Give the member an empty slot pool for each name."""
        self.pools = {name: SlotPool(self.incarnation, name) for name in names}
        self.pool_list, self.has_several_pools = tuple(self.pools.values()), len(self.pools) > 1

    @property
    def pool_slots(self) -> PoolSlots:
        """The slots of each pool, in the form that is sent to other members."""
        return () if [*self.pools] == [ANY_QUEUE] else tuple([(name, pool.slots) for name, pool in self.pools.items()])

    @property
    def is_responsive(self) -> bool:
        """Whether the member is expected to answer promptly."""
        return self.state is MemberState.ALIVE and not (self.is_lagging or self.is_silent or self.is_slow)

    def is_older_than(self, other: Member) -> bool:
        """Return whether this member joined the cluster before `other`."""
        return (self.join_number, self.incarnation) < (other.join_number, other.incarnation)

    def serves(self, queue: str) -> bool:
        """Return whether the member has a pool for the jobs of `queue`."""
        return queue in self.pools or ANY_QUEUE in self.pools or queue == ANY_QUEUE

    def is_full_for(self, work: WorkKey) -> bool:
        """Return whether the member starts none of these jobs, because too many jobs wait in memory there."""
        return is_full(self.full_tasks, work[0], work[3])

    def pool_for(self, queue: str) -> SlotPool:
        """Return the pool for the jobs of `queue`, or the first pool if the member does not serve that queue."""
        return self.pools.get(queue) or self.pools.get(ANY_QUEUE) or self.pool_list[0]

    @property
    def has_workers(self) -> bool:
        return self.slots > 0

    @property
    def lacks_workers(self) -> bool:
        """Whether the member has reported that it has no workers or accepts no more jobs."""
        return self.heartbeat_count > 0 and not self.has_workers

    def spec_for(self, work: WorkKey) -> TaskSpec | None:
        """Return the member's task that would run these jobs, under their own name or an earlier one, or None."""
        spec = self.specs.get(name_among(self.specs, work[0], work[1]))
        is_unrelated = spec and spec.name == work[0] and not definition_of(spec).may_run(parse_definition(work[1]))
        return None if is_unrelated else spec

    @property
    def as_update(self) -> MemberUpdate:
        """This member's state as a `MemberUpdate`, for sending to other nodes."""
        return MemberUpdate(self.info, self.state, self.refute_count, self.join_number)


@dataclass(slots=True)
class DepartedMember:
    """The record of a member that has died or left. `Member` and `MemberUpdate` describe most fields.

    Attributes:
        was_member: Whether this node had it as a member. Otherwise, `since_ms` is only when the news arrived.
    """

    info: MemberInfo
    state: MemberState
    refute_count: int
    join_number: int
    since_ms: int
    clock_offset_ms: int | None = None
    is_confirmed: bool = False
    shards: tuple[ShardSummary, ...] = ()
    directory_id: int = 0
    was_member: bool = False

    @property
    def as_update(self) -> MemberUpdate:
        """A `MemberUpdate` that informs other nodes that this member has died or left."""
        return MemberUpdate(self.info, self.state, self.refute_count, self.join_number, self.is_confirmed)


class MemberList:
    """This node's list of the cluster's members, including the node itself.

    Attributes:
        local: The entry of this node.
        shutdown: Whether this node is running or leaving.
        members: The live members by incarnation, starting with this node.
        others: The live members except this node, sorted by incarnation. Each change creates a new list object, so it
            is safe to remove members during an iteration.
        departed: The members that have died or left, by incarnation, oldest first.
        specs: The tasks of all members, by name. They are used to validate enqueue calls and schedules.
        job_specs: The tasks that stored jobs follow: `specs`, and the new names of renames that were rolled back.
        mismatch_counts: For each task, the number of members whose definition conflicts with the definition in `specs`.
        time: The clocks of the local member. `clock_offset_ms` relates those of the others to them.
        matched_work: The kinds of jobs that `match_workers` has already processed.
        is_last_chance: Whether this node is stopping, and its ready jobs cannot wait for another node.
        has_local_tasks: Whether this node has defined its tasks. Until then they are unknown, not absent.
    """

    def __init__(self, local_info: MemberInfo, codec: Codec = NO_CODEC, pools: Sequence[str] = (ANY_QUEUE,)) -> None:
        self.renames = Renames()
        self.time = Time()
        self.pauses = Pauses(self.time, codec, self.renames)
        self.overrides = Overrides(self.renames)
        self.losses = LossList()
        self.missing = MissingMembers()
        self.shutdown = Shutdown()
        self.is_last_chance = self.has_local_tasks = False
        # The local entry is complete from the start: it does not wait for a heartbeat or a task table.
        self.local = Member(local_info, local_info.incarnation, tasks_hash=hash_task_table({}), heartbeat_count=1)
        self.local.was_reached = True
        self.local.set_pools(pools)
        self.departed: dict[Incarnation, DepartedMember] = {}
        self.specs: dict[str, TaskSpec] = {}
        self.job_specs: dict[str, TaskSpec] = {}
        self.batch_tasks: set[str] = set()  # the tasks that are batch tasks on at least one member
        self.mismatch_counts: dict[str, int] = {}
        # Task -> all parameters that any member has for it, only for tasks whose parameters differ between members.
        self.signatures: dict[str, Definition] = {}
        self.matched_work: set[WorkKey] = set()
        self.has_new_matches = False  # whether `match_workers` has seen a new kind of job; cleared by the engine
        self.new_arrivals: list[Member] = []  # cleared by the engine, like `new_departures`
        self.new_departures: list[DepartedMember] = []
        self.last_added_at_ms: int | None = None
        self.members = {local_info.incarnation: self.local}
        self._incarnation_by_node: dict[NodeId, Incarnation] = {local_info.incarnation.node: local_info.incarnation}
        self._view_hash: int | None = None
        self.others: list[Member] = []
        self._peers: list[Member] | None = None

    # --- reading --------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Member]:
        return iter(self.members.values())

    def __contains__(self, incarnation: Incarnation) -> bool:
        return incarnation in self.members

    def get(self, incarnation: Incarnation) -> Member | None:
        """Return the live member with this incarnation, or None."""
        return self.members.get(incarnation)

    def lacking(self, feature: releases.Feature) -> str:
        """Return why the cluster cannot use a feature of this release yet, or "" if every member supports it."""
        # Other threads call this too. `others` is replaced, and never modified.
        return releases.lacking(feature, (member.info for member in self.others))

    def members_for(self, work: WorkKey) -> list[Member]:
        """Return the members that have the task of these jobs, under its own name or an earlier one."""
        return [member for member in self if member.spec_for(work)]

    def may_start(self, member: Member, work: WorkKey, *, once: bool = False, stops_soon: bool = False) -> bool:
        """Return False if the member is stopping, and these jobs would not survive an interruption at its deadline.

        Args:
            once: Whether the job was enqueued as at-most-once, which its task may no longer be.
            stops_soon: Whether the member counts as stopping, although its shutdown has not begun.
        """
        is_stopping = self.shutdown.stage is not Stage.RUNNING if member is self.local else member.is_leaving
        is_stopping |= stops_soon
        if not is_stopping or self.is_last_chance or (spec := member.spec_for(work)) is None:
            return True
        # No other node can run this member's part of a broadcast.
        return spec.scope == "all" or (spec.interruptible and not (spec.once or once))

    def cannot_restart(self, header: Header) -> bool:
        """Return whether an interruption would end a job for good that this node has started."""
        spec = self.local.spec_for((header.task, header.definition, header.queue, 0))
        return header.scope == "any" and (header.once or (spec is not None and not spec.interruptible))

    def may_start_here(self, header: Header, *, stops_soon: bool = False, has_steps: bool = False) -> bool:
        """Apply `may_start` to this node and a job that is assigned to it.

        Args:
            has_steps: Whether the job has durable steps. An interruption would repeat the step that is running.
        """
        once = header.once or has_steps
        return (self.shutdown.stage is Stage.RUNNING and not stops_soon) or self.may_start(
            self.local, (header.task, header.definition, header.queue, 0), once=once, stops_soon=stops_soon
        )

    def get_by_node(self, node: NodeId) -> Member | None:
        """Return the live member with this node id, or None."""
        incarnation = self._incarnation_by_node.get(node)
        return None if incarnation is None else self.members[incarnation]

    def current_incarnation(self, incarnation: Incarnation) -> Incarnation | None:
        """Given any incarnation of a process, return the current incarnation of the same process.

        The two differ if the process has rejoined the cluster. Return None if the process is not a member.
        """
        member = self.get_by_node(incarnation.node)
        return member.incarnation if member is not None and member.incarnation.boot == incarnation.boot else None

    def has_process(self, incarnation: Incarnation) -> bool:
        """Return whether the process of an incarnation is a member, even if it has rejoined since."""
        return self.current_incarnation(incarnation) is not None

    def find_info(self, incarnation: Incarnation) -> MemberInfo | None:
        """Return the details of a live or departed incarnation, or None if it is unknown."""
        member = self.members.get(incarnation)
        if member is not None:
            return member.info
        if incarnation.node == self.local.incarnation.node:
            return replace(self.local.info, incarnation=incarnation)
        departed = self.departed.get(incarnation)
        return None if departed is None else departed.info

    @property
    def peers(self) -> list[Member]:
        """The other members that have finished joining. Only these members can store replicas and take over shards."""
        if self._peers is None:
            self._peers = [member for member in self.others if member.join_number]
        return self._peers

    @property
    def heartbeat_scale(self) -> int:
        """The multiplier for the heartbeat interval and the failure detection timeout. It grows with the cluster."""
        return heartbeat_scale(len(self.members))

    @property
    def is_large(self) -> bool:
        """Whether the cluster has more than `LARGE_CLUSTER_COUNT` members.

        To reduce traffic, members of a large cluster announce some changes only in their heartbeats.
        """
        # With separate messages, many nodes that start together would spend most of their time connecting to each
        # other.
        return len(self.members) > LARGE_CLUSTER_COUNT

    @property
    def max_join_number(self) -> int:
        """The highest `join_number` among the live members. Members are numbered in the order of joining."""
        return max(member.join_number for member in self.members.values())

    @property
    def view_hash(self) -> int:
        """A hash of the member list, which nodes compare to detect that their lists differ.

        It covers each live member's incarnation and position in the order of joining.
        """
        if self._view_hash is None:
            hashed = blake2b(digest_size=8)
            for (node, boot, rejoin_count), member in sorted(self.members.items(), key=lambda item: item[0]):
                hashed.update(node + boot.to_bytes(8) + rejoin_count.to_bytes(8) + member.join_number.to_bytes(8))
            self._view_hash = int.from_bytes(hashed.digest())
        return self._view_hash

    # --- changing -------------------------------------------------------------------------------------------------

    def set_local_tasks(self, specs: Iterable[TaskSpec]) -> dict[str, TaskSpec]:
        """Replace the list of tasks that this node can run.

        Returns:
            The tasks of all members, by name, as they were before the change.
        """
        self.local.specs, self.has_local_tasks = {spec.name: spec for spec in specs}, True
        self.update_tasks_hash()
        return self.merge_specs()

    def set_slots(self, member: Member, slots: int, pools: PoolSlots) -> bool:
        """Record the slots that another member has announced. Return whether anything has changed."""
        by_name = dict(pools) or {ANY_QUEUE: slots}
        if by_name.keys() != member.pools.keys():
            member.set_pools(by_name)
            self.clear_matches()
        elif (slots > 0) != member.has_workers:
            self.clear_matches()
        has_changed, member.slots = slots != member.slots, slots
        for name, pool in member.pools.items():
            has_changed, pool.slots = has_changed or pool.slots != by_name[name], by_name[name]
        return has_changed

    def set_full_tasks(self, member: Member, full_tasks: FullTasks) -> None:
        member.full_tasks = full_tasks
        self.clear_matches()

    @property
    def awaits_task_tables(self) -> bool:
        """Whether the tasks of some member are not known yet."""
        return any(not member.tasks_hash for member in self.others)

    def update_tasks_hash(self) -> None:
        """Recompute the hash of this node's tasks and pause rules, which its heartbeats announce to other members."""
        self.local.tasks_hash = hash_task_table(self.local.specs, self.pauses.active)

    def merge_specs(self) -> dict[str, TaskSpec]:
        """Rebuild `specs`, the tasks of the whole cluster, from the tasks that each member defines.

        If members define a task differently, the highest version wins. Among equal versions this node's definition
        wins, and then that of the oldest member. The earlier name of a renamed task follows the current name.

        Returns:
            The previous contents of `specs`.
        """
        previous_specs = dict(self.specs)
        self.specs.clear()
        self.clear_matches()
        tables: dict[int, dict[str, TaskSpec]] = {}
        counts = Counter(member.tasks_hash for member in self.members.values())
        for member in sorted(
            self.members.values(), key=lambda member: (member is not self.local, member.join_number, member.incarnation)
        ):
            tables.setdefault(member.tasks_hash, member.specs)
        for specs in tables.values():
            for spec in specs.values():
                known = self.specs.setdefault(spec.name, spec)
                if (not spec.renamed_to, spec.version) > (not known.renamed_to, known.version):
                    self.specs[spec.name] = spec
        self.batch_tasks = {spec.name for specs in tables.values() for spec in specs.values() if spec.batch_size}
        self.renames.rebuild(tables.values())
        aliases = {old: under_old_name(self.specs[new], old) for old, new in self.renames.current_names.items()}
        self.specs.update({name: spec for name, spec in aliases.items() if name in self.specs})
        self.job_specs.clear()
        self.job_specs.update(self.specs | aliases)
        mismatch_counts: Counter[str] = Counter()
        for table_hash, specs in tables.items():
            mismatch_counts.update(
                {name: counts[table_hash] for name, spec in specs.items() if _specs_conflict(spec, self.specs[name])}
            )
        self.mismatch_counts = dict(mismatch_counts)
        self.signatures.clear()
        for name in self.specs if len(tables) > 1 else ():
            definitions = [definition_of(specs[name]) for specs in tables.values() if name in specs]
            signatures = {
                (definition.required, definition.optional) for definition in definitions if definition.has_signature
            }
            if len(signatures) > 1:
                names = sorted({name for required, optional in signatures for name in (*required, *optional)})
                self.signatures[name] = Definition(optional=tuple(names), has_signature=True)
        return previous_specs

    def match_workers(self, wanted: Set[WorkKey]) -> None:
        """Determine which members are allowed to run each kind of job in `wanted`.

        The result is stored in `Member.eligible_work` and `SlotPool.eligible_work`, and is cached until `clear_matches`
        is called.
        """
        if wanted <= self.matched_work:
            return
        if len(self.matched_work) > MATCHES_MAX_COUNT:
            self.clear_matches()
        for work in wanted - self.matched_work:
            if not self.pauses.is_paused(work):  # no member may run a paused job
                for member in self._candidates(work):
                    self._allow(member, work)
                self.has_new_matches = True
            self.matched_work.add(work)

    def _candidates(self, work: WorkKey) -> list[Member]:
        """Return the members whose code suits a kind of job best.

        A member must have the job's function, or one that claims the name of the job's task or an earlier name of it.
        Members are then filtered by these conditions, in order:

        1. The member has the job's own function, or an earlier name of the task. A broadcast skips this condition.
        2. The member's function accepts the job's arguments.
        3. The member's `version` of the task is at least as high as the job's version.
        4. The member has workers.
        5. The member has the job's own task name, and serves its queue.

        A condition is skipped if it would exclude all remaining members.
        """
        task, required, queue = work[0], parse_definition(work[1]), work[2]
        specs = {member.incarnation: spec for member in self.members.values() if (spec := member.spec_for(work))}
        candidates = [self.members[incarnation] for incarnation in specs]
        own = [
            member
            for member in candidates
            if task not in member.specs or definition_of(member.specs[task]).is_same_function(required)
        ]
        is_broadcast = queue == ANY_QUEUE
        if not is_broadcast and any(member.serves(queue) and not member.lacks_workers for member in own):
            candidates = own
        # A member without workers can satisfy the next two conditions. A job from a newly deployed web process then
        # matches only that process, and waits until the new workers have joined.
        candidates = _prefer(candidates, lambda member: definition_of(specs[member.incarnation]).accepts(required))
        candidates = _prefer(candidates, lambda member: specs[member.incarnation].version >= required.version)
        if work[1]:
            candidates = _prefer(candidates, lambda member: not member.lacks_workers)
        if required.renamed_from and not is_broadcast:  # A broadcast runs on the old code too.
            candidates = _prefer(candidates, lambda member: task in member.specs and member.serves(queue))
        return candidates

    def _allow(self, member: Member, work: WorkKey) -> None:
        """Let a candidate run a kind of job, provided that it serves the job's queue."""
        queue = work[2]
        if not member.serves(queue):
            return
        member.eligible_work.add(work)
        if self.may_start(member, work) and not member.is_full_for(work):
            for pool in member.pool_list if queue == ANY_QUEUE else [member.pool_for(queue)]:
                pool.eligible_work.add(work)

    def clear_matches(self) -> None:
        """Discard the cached results of `match_workers`."""
        self.matched_work.clear()
        for member in self.members.values():
            member.eligible_work.clear()
            for pool in member.pool_list:
                pool.eligible_work.clear()

    def is_superseded(self, incarnation: Incarnation) -> bool:
        """Return whether `incarnation` is obsolete, because a later incarnation of the same node has died or left."""
        return any(departed.node == incarnation.node and departed > incarnation for departed in self.departed)

    def has_departed_since(self, incarnation: Incarnation) -> bool:
        """Return whether the process of `incarnation` has died or left under a later incarnation."""
        return any(departed.is_same_process(incarnation) and departed > incarnation for departed in self.departed)

    def clock_offset_ms(self, incarnation: Incarnation) -> int | None:
        """Return the local clock minus the clock of a live or departed member, or None if it is not known."""
        member = self.members.get(incarnation)
        if member is not None:
            return member.clock_offset_ms
        departed = self.departed.get(incarnation)
        return None if departed is None else departed.clock_offset_ms

    def name_of(self, incarnation: Incarnation) -> str:
        """Return the member's display name, or the start of its node id if the member is unknown."""
        info = self.find_info(incarnation)
        return incarnation.node.hex()[:8] if info is None else info.name

    def add(self, update: MemberUpdate, now_ms: int) -> Member | None:
        """Add a new member and return its entry, or return None if the list is full."""
        if len(self.members) >= MEMBERS_MAX_COUNT:
            return None
        incarnation = update.member.incarnation
        member = Member(
            update.member,
            incarnation,
            refute_count=update.refute_count,
            join_number=update.join_number,
            last_seen_at_ms=now_ms,
        )
        self.members[incarnation] = member
        self._incarnation_by_node[incarnation.node] = incarnation
        self._rebuild_caches()
        self.new_arrivals.append(member)
        self.last_added_at_ms = now_ms
        return member

    def _rebuild_caches(self) -> None:
        self.others = [
            self.members[incarnation] for incarnation in sorted(self.members) if incarnation != self.local.incarnation
        ]
        self._view_hash = self._peers = None

    def set_counters(self, member: Member, refute_count: int, join_number: int) -> None:
        """Update a member's `refute_count` and `join_number`.

        `refute_count` is how many times the member has denied being dead. `join_number` is its position in the order of
        joining.
        """
        member.refute_count, member.join_number = refute_count, join_number
        self._view_hash = self._peers = None

    def final_state(self, incarnation: Incarnation) -> MemberState | None:
        """Return DEAD or LEFT for an incarnation that is gone, or None if this node does not know."""
        departed = self.departed.get(incarnation)
        if departed is not None:
            return departed.state
        # A node that stops gracefully requeues its running jobs in its journal. So if jobs are still assigned to an
        # earlier incarnation of this node, that incarnation crashed.
        return MemberState.DEAD if incarnation.node == self.local.incarnation.node else None

    def has_stopped_for_certain(self, incarnation: Incarnation) -> bool:
        """Return whether a former member has certainly stopped, because it left gracefully or its crash was confirmed.

        Return False for a member that only became unreachable, because that member might still be running.
        """
        # If this returns True, the member's backups have a record of every job that the member started.
        departed = self.departed.get(incarnation)
        return departed is not None and (departed.is_confirmed or departed.state is MemberState.LEFT)

    def may_be_partitioned(self) -> bool:
        """Return whether a former member may have gone on with its own copies of jobs."""
        return not all(map(self.has_stopped_for_certain, self.departed))

    def remove(self, member: Member, state: MemberState, now_ms: int, *, is_confirmed: bool = False) -> None:
        """Move a member that has died or left from the live members to `departed`.

        `is_confirmed` means that the member's process has certainly stopped, and is not just unreachable.
        """
        del self.members[member.incarnation]
        del self._incarnation_by_node[member.incarnation.node]
        self._rebuild_caches()
        departed = DepartedMember(
            member.info, state, member.refute_count, member.join_number, now_ms, member.clock_offset_ms, is_confirmed
        )
        departed.shards, departed.directory_id, departed.was_member = member.shards, member.directory_id, True
        self.new_departures.append(departed)
        if is_confirmed or state is MemberState.LEFT:
            self.missing.handle_stopped(member)
        elif not member.info.is_recovery_node:
            wall_ms = self.time.wall_ms(now_ms)
            self.missing.merge([MissingMember(member.incarnation, member.directory_id, wall_ms)], wall_ms)
        self.add_tombstone(departed)

    def add_tombstone(self, departed: DepartedMember) -> None:
        """Remember that a member has died or left. If too many such members are remembered, forget the oldest."""
        self.departed.setdefault(departed.info.incarnation, departed)
        if len(self.departed) > MEMBERS_MAX_COUNT:
            del self.departed[next(iter(self.departed))]

    def expire_tombstones(self, before_ms: int) -> None:
        """Forget the members that died or left before the given time."""
        for incarnation in [
            incarnation for incarnation, departed in self.departed.items() if departed.since_ms < before_ms
        ]:
            del self.departed[incarnation]

    def reset_after_rejoin(self) -> None:
        """Give this node its next incarnation in the member list, because it is rejoining the cluster."""
        local = self.local
        node, boot, rejoin_count = local.incarnation
        del self.members[local.incarnation]
        local.incarnation = Incarnation(node, boot, rejoin_count + 1)
        local.info = replace(local.info, incarnation=local.incarnation)
        local.refute_count = 0
        for pool in local.pool_list:
            pool.set_incarnation(local.incarnation)
        self.members = {local.incarnation: local, **self.members}
        self._incarnation_by_node[node] = local.incarnation
        for member in self.others:  # A worker sends no updates to the new incarnation.
            self.set_full_tasks(member, {})
        self._rebuild_caches()

    def check(self) -> None:
        """Check the invariants of the member list.

        Raises:
            Bug: The indexes disagree, or a size limit is exceeded.
        """
        if {incarnation.node: incarnation for incarnation in self.members} != self._incarnation_by_node or len(
            self._incarnation_by_node
        ) != len(self.members):
            raise Bug(
                f"`_incarnation_by_node` contains {list(self._incarnation_by_node.values())}, but the members are "
                f"{list(self.members)}"
            )
        if any(incarnation in self.members for incarnation in self.departed):
            raise Bug("a member is listed both as live and as dead or left")
        if len(self.members) > MEMBERS_MAX_COUNT or len(self.departed) > MEMBERS_MAX_COUNT:
            raise Bug("the member list is too large")


def _prefer(members: list[Member], condition: Callable[[Member], bool]) -> list[Member]:
    """Return the members that meet a condition, or all of them if none does."""
    # The condition is skipped so that a job never waits forever for code that a deploy has removed.
    return list(filter(condition, members)) or members


def _specs_conflict(first: TaskSpec, second: TaskSpec) -> bool:
    """Return whether two definitions of a task conflict.

    They conflict if their options differ, or if they are unrelated functions that share a task name. Two versions of
    the same function are normal during a deploy, and do not conflict. Neither does a rename.
    """
    if first == second or first.renamed_to or second.renamed_to:
        return False
    same_options = first == replace(second, **{name: getattr(first, name) for name in _MAY_DIFFER})
    one, other = definition_of(first), definition_of(second)
    has_moved = one.digest and one.digest == other.digest and (one.may_run(other) or other.may_run(one))
    return not (same_options and (one.is_same_function(other) or has_moved))


def definition_of(spec: TaskSpec) -> Definition:
    """Return the description of a task's code (function name, version and parameters) that `spec` contains."""
    return parse_definition(spec.definition or spec.function)


def heartbeat_scale(member_count: int) -> int:
    """Return the multiplier for the heartbeat interval in a cluster with `member_count` members."""
    return 1 + (member_count - 1) // HEARTBEATS_PER_INTERVAL_COUNT


def hash_task_table(specs: dict[str, TaskSpec], pauses: Sequence[Pause] = ()) -> int:
    """Return a non-zero hash of a member's task definitions and the active pause rules.

    The same input must have the same hash in every zhero release.
    """
    # Members that run different zhero versions compare this hash, and keep requesting a member's tasks while the hashes
    # differ. The hashed text contains the field names of `TaskSpec` and the reprs of `LimitSpec` and `UniqueRule`, so
    # these must not change.
    hashed = blake2b(digest_size=8)
    options = list(enumerate(fields(TaskSpec)))
    for name in sorted(specs):
        values = [(index, option, getattr(specs[name], option.name)) for index, option in options]
        # A field that older releases do not know is left out while it has its default value.
        text = [
            f"{option.name}={value!r}"
            for index, option, value in values
            if index < _ALWAYS_HASHED_COUNT or value != option.default
        ]
        hashed.update(f"TaskSpec({', '.join(text)})\n".encode("utf-8", "backslashreplace"))
    for pause in pauses:
        hashed.update(f"paused {pause.task} {pause.at_ms} ".encode("utf-8", "backslashreplace") + pause.where)
    return int.from_bytes(hashed.digest()) or 1
