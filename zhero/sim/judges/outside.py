"""The entry point of the cluster checkers: records job histories and passes each event to the relevant checkers.

A model can predict every step of a single node (see `zhero.sim.model`). In a cluster, jobs move, replicas are made and
primaries change, so many different executions are correct. These checkers therefore look mainly at the replies that
callers receive and the runs that executors start.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ...core.api.gather import CLUSTER_QUERIES
from ...core.limits import Limits
from ...core.schema.effects import Emit, Persist, Send
from ...core.schema.entries import Done, Put
from ...core.schema.facts import Degraded, DiskFull, JobRetried, OwnerChanged, TakeoverCompleted
from ...core.schema.messages import HandoffChunk, ShardMoved
from ...core.schema.requests import Accepted, Enqueue
from ...core.schema.values import Run, RunReport
from ..processes.node import Node
from ..scene import Scene
from ..story import BrokenPromise, Step
from ..surroundings.network import Network
from ..workload import Kind
from .accounts import Accounts
from .everywhere import Everywhere
from .homes import Placement
from .limits import LimitChecker
from .losses import Losses
from .patience import Patience
from .promises import Promises
from .remains import Remains
from .rounds import Rounds
from .sides import Sides
from .told import Told
from .troubles import Troubles


class Outside:
    """The combined checkers for a simulation that has several nodes or a disk."""

    def __init__(
        self,
        kinds: Sequence[Kind],
        limits: Limits,
        scene: Scene,
        network: Network,
        seen: Counter[str],
        remains: Remains,
    ) -> None:
        specs = [kind.spec for kind in kinds]
        self.accounts = accounts = Accounts(specs, limits.backups, seen)
        self.troubles = troubles = Troubles(network, remains)
        self.promises = Promises(accounts, troubles, scene, limits, seen)
        self.patience = Patience(accounts, troubles, scene)
        self.rounds = Rounds(kinds, limits.backups, accounts, troubles, scene, seen)
        self.everywhere = Everywhere(accounts, troubles, seen)
        self.losses = Losses(accounts, troubles, seen)
        self.told = Told(accounts, troubles, self.losses, scene, seen)
        self.limits = LimitChecker(specs, accounts, troubles, scene, seen)
        self.sides = Sides(limits, scene, network, seen)
        self.homes = Placement(network.ways)
        self._seen = seen
        self._now_us = network.ways.now_us
        self._owner: Node | None = None
        self._full: dict[Node, None] = {}  # nodes that have reported a full disk

    def register(self, node: Node) -> None:
        """Start tracking a new process."""
        self.troubles.register(node)

    def after(self, node: Node, step: Step) -> None:
        """Record one step of a node and run all checkers on it.

        Raises:
            InvariantViolation: A checker failed.
        """
        self.troubles.after(node, step)
        self.homes.check(self.troubles.processes, step.at_us)
        self._count_moves(node, step)
        self.rounds.check_dues(node)
        if step.what != "define" and not step.is_about_jobs:
            return
        self.patience.after(node, step)
        self.patience.check_orphans(node, step)
        self.rounds.after(step)
        # in that step, the node accepts the jobs that it held back
        if node in self._full and step.what != "disk_has_room":
            self._check_full(node, step)
        for asker, call in step.calls:
            self.told.on_call(node, asker, call)
            self._seen["cluster-wide query"] += isinstance(call, CLUSTER_QUERIES)
            self._seen["enqueue before joining"] += isinstance(call, Enqueue) and not step.joined
        answered = self.accounts.after(node, step)
        self.limits.after(node, step)
        for account in self.accounts.ends_in_step:
            self.promises.on_end(account)
            if account.scope == "all" and not account.parent and not account.number:
                self.everywhere.on_end(node, account, step.at_us)
        for asker, call, since_us, answer in answered:
            self.told.on_answer(node, asker, call, since_us, answer)
            self.everywhere.on_answer(answer, step.at_us)
            if isinstance(answer, Accepted):
                self.patience.on_accepted(node, answer, step.at_us)
        for effect in step.effects:
            if isinstance(effect, Emit):
                self._count(node, effect.event)
                if isinstance(effect.event, JobRetried):
                    self.promises.on_retried(node, effect.event)

    def ran(self, node: Node, run: Run, report: RunReport | None) -> None:
        """Record and check the start of a run if `report` is None, or else its end.

        Raises:
            InvariantViolation: A checker failed.
        """
        at_us = self._now_us()
        if report is not None:
            self.accounts.ended(run, node, report, at_us)
            self.limits.on_end(run, node, report, at_us)
            self._seen["retry"] += report.disposition.value == "retry"
            return
        account = self.accounts.of(run, node)
        homes = [one for one in self.troubles.processes if not one.is_over and one.engine.shards.find_job(run.job)]
        self.sides.on_begin(run, node, self.troubles.processes, at_us)
        self.promises.on_begin(account, run, node, homes, at_us)
        assert account is not None
        self.patience.on_begin(account, run, homes, at_us)
        self.accounts.began(account, run, node, homes, at_us)
        self.rounds.on_begin(account, run, node, at_us)
        self.limits.on_begin(run, node, at_us)

    def written(self, node: Node, persists: list[Persist]) -> None:
        """Record a completed write to a node's journal."""
        self.accounts.on_written(node, persists, self._now_us())

    def blackout(self, living: list[Node]) -> bool:
        """Record that all processes are about to be killed, and return whether no other fault is active."""
        is_clean = self.troubles.begin_blackout(self._now_us())
        if is_clean:
            self.rounds.on_blackout(living, self._now_us())
            self._seen["completion stored before a blackout"] += sum(
                it.recorded_us > 0 for it in self.accounts.jobs.values()
            )
        return is_clean

    def ended(self, node: Node) -> None:
        """Record the exit of a process."""
        self.troubles.on_end(node, self._now_us())

    def _count_moves(self, node: Node, step: Step) -> None:
        """Count shard handoffs and chunked takeovers for the coverage report.

        A handoff happens when a node leaves, or when it returns and finds that it is no longer the primary.
        """
        for effect in step.effects:
            if isinstance(effect, Send) and any(isinstance(one, HandoffChunk) for one in effect.frame.reliable):
                self._seen["handoff on shutdown" if node.notes.leaving else "reconcile"] += 1
            if isinstance(effect, Send) and any(
                isinstance(one, ShardMoved) and one.more for one in effect.frame.reliable
            ):
                self._seen["takeover in chunks"] += 1

    def _check_full(self, node: Node, step: Step) -> None:
        """Check that a node with a full disk accepts no new job. Running jobs may still finish."""
        for _, entry in step.entries:
            if isinstance(entry, Put):
                raise BrokenPromise(f"P7: {node.place} accepted a job while its disk is full", entry.jobs[0][0])
            self._seen["job finished on a full disk"] += isinstance(entry, Done)

    def _count(self, node: Node, fact: object) -> None:
        if isinstance(fact, TakeoverCompleted):
            self._seen["takeover"] += 1
            self._seen["takeover with jobs"] += fact.jobs > 0
        elif isinstance(fact, DiskFull):
            if fact.is_over:
                self._full.pop(node, None)
            else:
                self._full[node] = None
        elif isinstance(fact, Degraded):
            self._seen["degraded"] += fact.jobs > 0
        elif isinstance(fact, OwnerChanged) and fact.is_self:
            self._seen["owner change"] += self._owner is not None
            self._seen["two owners met"] += self._owner is not None and not self._owner.is_over
            self._owner = node

    def jobs_count(self) -> int:
        """Return the number of jobs created so far."""
        return len(self.accounts.jobs)
