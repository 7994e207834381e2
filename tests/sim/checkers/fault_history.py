"""Records the faults of a simulation, and decides whether a fault explains a repeated run, wrong reply or lost job.

Two kinds of fault can explain these outcomes:

- A process was killed, stalled or declared dead, or its journal lost writes.
- Network traffic was blocked.

Joins, graceful shutdowns, slow task code, broken connections and briefly blocked event loops do not count as faults.
The only exception is a node that restarts while the event loops of all other nodes are blocked. That node gets no reply
from its peers and is allowed to work alone.

A single fault must never lose a job. The death of a node is *repaired* once that node's jobs have all their replicas
again. If each fault is repaired before the next fault, the cluster must not lose a job either. To check this rule, the
module records for each death how many deaths were still unrepaired, and whether another fault was active.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from itertools import combinations

from zhero._model.schema.effects import Emit
from zhero._model.schema.events import Degraded, OwnerChanged, PeerDied, PeerJoined, PeerLeft, TakeoverCompleted
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import SOLO_AFTER_MS
from zhero._model.schema.members import Incarnation

from ..environment.network import SimNetwork
from ..processes.node import SimNode
from ..trace import TraceStep
from .copies import jobs_in_memory
from .disk_history import DiskHistory

REPAIR_US = 8_000_000
"""The time that the cluster is given to restore all replicas after a fault.

The time starts when the cluster detects that a node has died, or when another kind of fault ends.
"""
_DISCOVERY_MAX_US = 3_000_000  # the maximum time that a starting node needs to find its peers
_LONG_AGO_US = -(1 << 60)
_NEVER_US = 1 << 60


@dataclass(slots=True)
class ObservedExit:
    """A record of a process that was killed or has shut down gracefully.

    Attributes:
        known_us: The last time that a peer detected the exit.
        unrepaired_count: The number of dead nodes, including this one, whose jobs were not yet replicated again.
        established_peers_count: The number of peers that had been in the process's member list for long enough to hold
            replicas of its jobs.
        had_successor: Whether a peer that the process had met was still a member of the cluster.
        had_other_fault: Whether another fault was active at the time of the exit.
        was_alone: Whether the process was the only victim of a clean blackout.
        was_last: Whether no process was running after the exit.
    """

    node: SimNode
    at_us: int
    known_us: int
    unrepaired_count: int = 1
    established_peers_count: int = 0
    had_successor: bool = False
    had_other_fault: bool = False
    was_alone: bool = False
    was_last: bool = False


def _serves_delayed_queue(node: SimNode) -> bool:
    """Return whether the node acts as the owner. A node that has only restored the queue from its journal does not."""
    shards = node.engine.status.shards
    return shards.delayed is not None and shards.get_active(shards.delayed.id) is not None


def has_ended_abruptly(node: SimNode) -> bool:
    """Return whether an exited process was killed, or could not complete its graceful shutdown in time."""
    return node.was_killed or bool(node.observed.abandoned_count) or node.observed.missed_deadline


class FaultHistory:
    """The faults that have occurred in one simulation.

    Args:
        failover_us: How long after a fault the cluster may still react to it.
    """

    def __init__(self, network: SimNetwork, disk_history: DiskHistory, failover_us: int) -> None:
        self._failover_us = failover_us
        self.disk_history = disk_history
        self.processes: list[SimNode] = []
        self._two_owners_at_us = _LONG_AGO_US
        self._owners_count = 0
        self._partitioned_owners = ""  # why the current owners are separated; empty if they are not
        self._last_partitioned_owners = (_LONG_AGO_US, "")  # the end and the cause of the last such period
        # Like `_met_at_us`, but with the time of the join and the time of the peer's removal, if it was declared dead.
        self._contacts: dict[tuple[SimNode, NodeId, int], tuple[int, int]] = {}
        self._routes = network.routes
        self._deaths: dict[Incarnation, ObservedExit] = {}
        self._declared_dead_at_us: dict[NodeId, int] = {}
        self._declared_dead: dict[Incarnation, dict[SimNode, int]] = {}  # incarnation -> peer -> time of its verdict
        # (node, peer id, peer boot) -> time of the last join.
        self._met_at_us: dict[tuple[SimNode, NodeId, int], int] = {}
        self._degraded: dict[SimNode, int] = {}  # node -> number of under-replicated jobs
        self._degraded_at_us: dict[SimNode, int] = {}  # node -> the last time that this number changed

    def register(self, node: SimNode) -> None:
        """Start tracking a new process."""
        self.processes.append(node)

    def after_step(self, node: SimNode, step: TraceStep) -> None:
        """Record the membership, failover and journal events that a node emitted in this simulation step."""
        if self._owners_count > 1:  # An owner steps down without an event.
            self._record_owners(step.at_us)
        for effect in step.effects:
            if not isinstance(effect, Emit):
                continue
            event = effect.event
            if isinstance(event, (PeerDied, PeerLeft)):
                incarnation = event.member.incarnation
                if isinstance(event, PeerDied):
                    self._declared_dead_at_us[incarnation.node] = step.at_us
                    self._declared_dead.setdefault(incarnation, {}).setdefault(node, step.at_us)
                    # The two nodes count as not having met until the peer learns that it was declared dead, and
                    # rejoins.
                    key = (node, incarnation.node, incarnation.boot)
                    if key in self._met_at_us:
                        self._contacts[key] = (self._met_at_us.pop(key), step.at_us)
                if incarnation in self._deaths:
                    self._deaths[incarnation].known_us = step.at_us
            elif isinstance(event, OwnerChanged):
                self._record_owners(step.at_us)
            elif isinstance(event, PeerJoined):
                key = (node, event.member.incarnation.node, event.member.incarnation.boot)
                self._met_at_us[key] = step.at_us
                self._contacts[key] = (step.at_us, _NEVER_US)
            elif isinstance(event, Degraded):
                self._degraded[node] = event.jobs
                self._degraded_at_us[node] = step.at_us
            elif isinstance(event, TakeoverCompleted):
                self.disk_history.last_takeover_us = step.at_us

    def on_exit(self, node: SimNode, at_us: int) -> None:
        """Record that a process has exited, and which other faults were active at that time."""
        self._record_owners(at_us)
        if node in self.disk_history.clean_blackout_victims:
            victims = [
                item
                for item in self.disk_history.clean_blackout_victims
                if not item.has_exited or item.exited_at_us == at_us
            ]
            self._deaths[node.incarnation] = ObservedExit(
                node, at_us, at_us, established_peers_count=1, had_successor=True, was_alone=victims in ([], [node])
            )
            return
        others = [other for other in self.processes if not other.has_exited]
        has_duplicate_id = any(other.incarnation.node == node.incarnation.node for other in others)
        death = self._deaths[node.incarnation] = ObservedExit(node, at_us, at_us, was_last=not others)
        death.unrepaired_count = sum(self._is_unrepaired(item, at_us) for item in self._deaths.values())
        # A graceful shutdown that finished in time needs no repair: the node handed off its shards, and its replicas
        # exist elsewhere.
        death.unrepaired_count -= not has_ended_abruptly(node)
        # The count can be 0 in a cluster: a node without seed endpoints, or whose event loop was blocked at startup,
        # works alone until its peers find it.
        established = [
            other
            for other in others
            if other.engine.status.has_joined
            and at_us - max(other.started_at_us, self.met_at_us(node, other)) > REPAIR_US
        ]
        death.established_peers_count = len(established)
        death.had_successor = any(self.have_met(node, other) and not other.observed.has_left for other in others)
        death.had_other_fault = (
            has_duplicate_id
            or bool(self._routes.cuts)
            or any(at_us - healed_us < REPAIR_US for healed_us in self._routes.healed_us.values())
            or any(self.was_stalled(other, at_us - REPAIR_US) for other in [*others, node])
            or any(self._degraded.values())
            or any(at_us - degraded_at_us < REPAIR_US for degraded_at_us in self._degraded_at_us.values())
        )

    def record_blackout(self, at_us: int) -> bool:
        """Record that all processes are about to be killed at once. Return True if no other fault is active."""
        disk_history = self.disk_history
        clean = disk_history.all_have_journals and self.is_healthy(at_us)
        disk_history.blackouts_us.append(at_us)
        if clean:
            disk_history.clean_blackout_victims.update(node for node in self.processes if not node.has_exited)
        return clean

    def is_healthy(self, at_us: int) -> bool:
        """Return whether the cluster has had the time to repair all faults, and has all its replicas."""
        since_us = at_us - REPAIR_US
        live_nodes = [node for node in self.processes if not node.has_exited]
        return (
            self.two_owners_at_us < since_us
            and self.owners_count() == 1
            and all(
                node.engine.status.has_joined and node.started_at_us < since_us and not node.observed.is_leaving
                for node in live_nodes
            )
            and not self.find_any_fault(since_us)
            and not self.disk_history.lost_since(since_us)
            and not any(self._degraded.get(node) for node in live_nodes)
            and not any(self._degraded_at_us.get(node, _LONG_AGO_US) >= since_us for node in live_nodes)
            and not any(self._is_unrepaired(death, at_us) for death in self._deaths.values())
        )

    def only_clean_blackouts(self, since_us: int) -> bool:
        """Return whether the only faults since `since_us` were clean blackouts.

        In a *clean blackout*, all nodes of a healthy cluster are killed at the same time.
        """
        disk_history = self.disk_history
        if not disk_history.all_have_journals or disk_history.lost_since(since_us) or self.two_owners_at_us >= since_us:
            return False
        return not self.find_fault(
            (node for node in self.processes if node not in disk_history.clean_blackout_victims), since_us
        ) and not any(
            node.loop.faulty_until_us > max(since_us, node.started_at_us)
            for node in disk_history.clean_blackout_victims
        )

    def _is_unrepaired(self, death: ObservedExit, at_us: int) -> bool:
        """Return whether the dead node's jobs may still be under-replicated."""
        if at_us - max(death.at_us, death.known_us) < REPAIR_US:
            return True
        return any(
            status.member.incarnation == death.node.incarnation
            for other in self.processes
            if not other.has_exited
            for status in other.engine.status.members(other.clock.now_ms())
        )

    def was_stalled(self, node: SimNode, since_us: int) -> bool:
        """Return whether the process was suspended, or blocked for so long that it appeared dead, since `since_us`."""
        return node.loop.appears_dead or node.loop.faulty_until_us > max(since_us, node.started_at_us)

    @property
    def two_owners_at_us(self) -> int:
        """The last time that two or more nodes acted as the owner.

        If there are still several owners, the value is the current time.
        """
        return self._routes.now_us() if self.owners_count() > 1 else self._two_owners_at_us

    def owners_count(self) -> int:
        """Return the number of live nodes that consider themselves the owner of the delayed shard."""
        return sum(not node.has_exited and node.engine.status.shards.delayed is not None for node in self.processes)

    def _record_owners(self, at_us: int) -> None:
        """Record whether there are several owners, and whether a partition keeps them apart."""
        before, self._owners_count = self._owners_count, self.owners_count()
        if max(before, self._owners_count) > 1:
            self._two_owners_at_us = at_us
        if self._owners_count > 1:
            self._partitioned_owners = self._partitioned_owners or self._find_partition(at_us)
        elif self._partitioned_owners:
            self._last_partitioned_owners, self._partitioned_owners = (at_us, self._partitioned_owners), ""

    def _find_partition(self, at_us: int) -> str:
        if self.was_cut(at_us - self._failover_us):
            return "a network partition separated two owners"
        owners = [node for node in self.processes if not node.has_exited and _serves_delayed_queue(node)]
        if any(not self.have_met(first, second) for first, second in combinations(owners, 2)):
            return "two owners had not found each other yet"
        return ""

    def have_met(self, first: SimNode, second: SimNode) -> bool:
        """Return whether each of the two processes has had the other in its member list."""
        return all(
            (node, peer.incarnation.node, peer.incarnation.boot) in self._contacts
            for node, peer in ((first, second), (second, first))
        )

    def was_cut(self, since_us: int) -> bool:
        """Return whether traffic between two addresses that processes have used was blocked since `since_us`."""
        used = {node.address for node in self.processes}
        return any(
            used.issuperset(route) and self._routes.last_cut_us(*route) >= since_us
            for route in (*self._routes.cuts, *self._routes.healed_us)
        )

    def knows_primary(self, node: SimNode, job: JobId, since_us: int) -> bool:
        """Return whether every primary of the job has been in the member list of `node` ever since `since_us`.

        If the result is False, `node` may be unable to find the job.
        """
        known = {status.member.incarnation for status in node.engine.status.members(node.clock.now_ms())}
        primaries = [process for process in self.processes if process.engine.status.shards.find_job(job) is not None]
        live_nodes = [process for process in self.processes if not process.has_exited]
        # A primary may have shut down with the job in its journal before any live node had it in its member list. No
        # node can find the job then.
        if any(
            process.observed.has_left
            and all(self.met_at_us(live_node, process) == _NEVER_US for live_node in live_nodes)
            for process in primaries
        ):
            return False
        primaries = [process for process in primaries if process in live_nodes]
        # A node sends a query only to the peers that were in its member list when the call arrived.
        return all(
            primary is node or (primary.incarnation in known and self.met_at_us(node, primary) <= since_us)
            for primary in primaries
        )

    def met_at_us(self, node: SimNode, other: SimNode) -> int:
        """Return the last time that `node` saw `other` join the cluster, or `_NEVER_US` if that never happened."""
        return self._met_at_us.get((node, other.incarnation.node, other.incarnation.boot), _NEVER_US)

    def has_founded_apart(self, node: SimNode, since_us: int) -> bool:
        """Return whether `node` started after `since_us` with no seeds and no journal, and has met no process."""
        has_met = any(self.met_at_us(node, other) != _NEVER_US for other in self.processes if other is not node)
        return not node.had_seeds and node.disk is None and node.joined_at_us > since_us and not has_met

    def apart_until_us(self, node: SimNode, other: SimNode) -> int:
        """Return the last time at which both processes ran, and `other` was not in the member list of `node`."""
        key = (node, other.incarnation.node, other.incarnation.boot)
        joined_us, removed_us = self._contacts.get(key, (_NEVER_US, _NEVER_US))
        until_us = min(
            process.exited_at_us if process.has_exited else self._routes.now_us() for process in (node, other)
        )
        return until_us if removed_us < until_us else min(joined_us, until_us)

    # --- exemptions ---------------------------------------------------------------------------------------------------

    def find_fault(self, nodes: Iterable[SimNode], since_us: int) -> str:
        """Name a kind of fault that affected one of the nodes since `since_us`, or return an empty string."""
        for node in nodes:
            reason = self._find_fault_of_node(node, since_us)
            if reason:
                return f"a node {reason}"
        return ""

    def _find_fault_of_node(self, node: SimNode, since_us: int) -> str:
        if node.has_exited and node.was_killed and node.exited_at_us >= since_us:
            return "was killed"
        if node.has_exited_with_full_disk and node.exited_at_us >= since_us:
            return "could not write its journal before it exited"
        if self.was_stalled(node, since_us):
            return "was stalled"
        if self._declared_dead_at_us.get(
            node.incarnation.node, _LONG_AGO_US
        ) >= since_us and not self._exited_before_declared_dead(node):
            return "was declared dead"
        if node.started_at_us >= since_us and self._found_no_peer(node):
            return "restarted and got no reply from any peer"
        return "was cut off" if self.was_cut_off(node, since_us) else ""

    def was_cut_off(self, node: SimNode, since_us: int) -> bool:
        """Return whether traffic from or to the address of `node` was blocked since `since_us`."""
        routes = (*self._routes.cuts, *self._routes.healed_us)
        return any(node.address in route and self._routes.last_cut_us(*route) >= since_us for route in routes)

    def _found_no_peer(self, node: SimNode) -> bool:
        """Return whether the event loops of all other nodes were stalled while `node` tried to join the cluster."""
        others = [
            process
            for process in self.processes
            if process.started_at_us < node.started_at_us < (process.exited_at_us or _NEVER_US)
        ]
        from_us, until_us = node.started_at_us + _DISCOVERY_MAX_US, node.started_at_us + 1000 * SOLO_AFTER_MS
        return bool(others) and not any(process.loop.ran_between(from_us, until_us) for process in others)

    def _exited_before_declared_dead(self, node: SimNode) -> bool:
        """Return whether the process had already exited when its peers declared it dead."""
        return node.has_exited and node.exited_at_us <= self._declared_dead_at_us[node.incarnation.node]

    def find_any_fault(self, since_us: int) -> str:
        """Describe a fault that affected any process since `since_us`, or return an empty string."""
        return self.find_fault(self.processes, since_us)

    def find_partitioned_owners(self, since_us: int) -> str:
        """Name the kind of partition that gave the delayed shard two owners since `since_us`, or return "".

        A partition is a blocked network route, or two groups of nodes that started without finding each other. Two
        owners that can reach each other are no exemption, because one of them must step down before it acts.
        """
        ended_us, cause = self._last_partitioned_owners
        return self._partitioned_owners or (cause if ended_us >= since_us else "")

    @property
    def has_any_exit(self) -> bool:
        """Whether any process has exited or has completed a graceful shutdown."""
        return bool(self._deaths) or any(process.observed.has_left for process in self.processes)

    def only_repaired_deaths(self, node: SimNode, since_us: int) -> bool:
        """Return whether the only faults since `since_us` were deaths of other nodes, one at a time.

        "One at a time" means that all replicas were restored after each death and before the next death. The cluster
        must not lose a job in that case.
        """
        live_nodes = [process for process in self.processes if not process.has_exited]
        return (
            node in live_nodes
            and not self.find_fault(live_nodes, since_us)
            and self.two_owners_at_us < since_us
            and all(
                death.unrepaired_count == 1 and death.established_peers_count > 0 and not death.had_other_fault
                for death in self._deaths.values()
                if death.at_us >= since_us
            )
        )

    def was_last(self, node: SimNode) -> bool:
        """Return whether the process has exited with a journal, while no peer remained to continue its shards."""
        return node.disk is not None and self.had_no_successor(node)

    def had_no_successor(self, node: SimNode) -> bool:
        """Return whether the process has exited while no peer remained to continue its shards."""
        death = self._deaths.get(node.incarnation)
        return death is not None and not death.had_successor

    def has_died(self, worker: Incarnation) -> bool:
        """Return whether the process of `worker` was killed, or a peer has declared that incarnation dead."""
        is_killed = any(node.was_killed and node.incarnation[:2] == worker[:2] for node in self.processes)
        return is_killed or worker in self._declared_dead

    def dead_incarnations(self, node: SimNode) -> list[Incarnation]:
        """Return the incarnations of `node` that were declared dead before its last stall ended.

        The verdict counts only if the peer that has reached it could have notified `node` at any time since then.
        """
        resumed_us = node.loop.faulty_until_us
        return [
            incarnation
            for incarnation, verdicts in self._declared_dead.items()
            if incarnation[:2] == node.incarnation[:2]
            if any(at_us <= resumed_us and self._could_notify(peer, node, at_us) for peer, at_us in verdicts.items())
        ]

    def _could_notify(self, peer: SimNode, node: SimNode, since_us: int) -> bool:
        is_active = not (peer.has_exited or peer.observed.is_leaving or peer.loop.has_stalled_since(since_us))
        is_cut = any(self.was_cut_off(process, since_us - self._failover_us) for process in (node, peer))
        return is_active and not is_cut and self.have_met(node, peer)

    def find_lost_copies(self, jobs: Collection[JobId], backups: int, since_us: int) -> str:
        """Name the fault if a process died with a copy of one of the jobs, and backups could not make up for it."""
        victims = [death.node for death in self.overlapping_exits(backups, since_us) if has_ended_abruptly(death.node)]
        has_died = any(not jobs_in_memory(node).isdisjoint(jobs) for node in victims)
        return "the owner and its backups may have died" if has_died else ""

    def last_death_us(self) -> int:
        """Return the last time that a process exited or was declared dead."""
        return max(
            [*self._declared_dead_at_us.values(), *(death.at_us for death in self._deaths.values())],
            default=_LONG_AGO_US,
        )

    def may_be_lost(self, backups: int, since_us: int) -> bool:
        """Return whether the faults since `since_us` were severe enough to lose a job that has `backups` backups."""
        return bool(self.overlapping_exits(backups, since_us))

    def was_emptied(self, since_us: int) -> bool:
        """Return whether the last process has exited since `since_us`, in a cluster in which a node has no journal."""
        exits = (death for death in self._deaths.values() if death.at_us >= since_us)
        return not self.disk_history.all_have_journals and any(death.was_last for death in exits)

    def overlapping_exits(self, backups: int, since_us: int) -> list[ObservedExit]:
        """Return the exits since `since_us` that `backups` backups were not enough to survive."""
        return [
            death
            for death in self._deaths.values()
            if death.at_us >= since_us
            and (
                death.unrepaired_count > backups
                or not death.established_peers_count
                or death.had_other_fault
                or death.was_alone
            )
        ]
