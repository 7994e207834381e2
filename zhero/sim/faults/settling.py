"""The liveness phase at the end of a simulation, in which the cluster must recover.

First all faults are healed. The nodes must then agree on the member list and on one owner, and every member must reply
to a cluster-wide query. Next, all accepted jobs must finish, as verified by the model for a single node and by the
cluster checkers otherwise. Finally, every schedule must keep running.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Protocol

from ...core.limits import SOLO_AFTER_MS, Profile
from ...core.schema.requests import ClusterStatus, GetStatus, Leave
from ..judges.members import Members, disagreement
from ..judges.outside import Outside
from ..judges.remains import Remains
from ..processes.node import Node
from ..processes.place import Place
from ..scene import Scene
from ..story import BrokenPromise, text
from ..workload import Options, Workload
from .faults import Faults
from .outages import Outages

QUIET_MAX_US = 120_000_000
JOB_MAX_US = 20_000_000
"""The time that a single node gets to finish its jobs, and the extra time per remaining job."""
QUIET_SHARED_MAX_US = 90_000_000
LOW_MAX_US = 20_000_000
"""The extra time that a cluster gets per remaining low-priority job.

Low priorities get one assignment in 16. With few slots and a slow network, an assignment takes more than a second.
"""
LEAVES_MAX_US = 30_000_000
"""The maximum time that a node may take to exit after it is asked to shut down."""
HANDED_MS = 10_000
"""The shutdown timeout below which a node may be unable to hand off its jobs."""
WINDOWS_MAX_US = 20_000_000
"""How long a member with slots may advertise no capacity while no job is waiting. Periodic tasks may run meanwhile."""
WATCHED_MAX_COUNT = 5
"""The largest cluster whose schedules are checked at the end. The check needs much virtual time, so it is costly."""
IDLE_US = 10_000_000
"""How long the traffic of an idle cluster is measured."""
IDLE_MAX_PER_S = 1.0
"""The frames per second that an idle node may send, excluding heartbeats and retries to seeds and dead members."""


class Stage(Protocol):
    """The parts of a simulation that the liveness phase needs."""

    rng: Random
    seen: Counter[str]
    scene: Scene
    options: Options
    profile: Profile
    workload: Workload
    places: list[Place]
    remains: Remains
    members: Members
    faults: Faults
    outages: Outages
    outside: Outside | None
    now_us: int
    loaded: bool

    @property
    def living(self) -> list[Node]: ...

    def start_at(self, place: Place) -> Node:
        """Start a new process at an address and return it."""
        ...

    def run_until(self, at_us: int, enough: Callable[[], bool] | None = None) -> None:
        """Run all events up to `at_us`, or stop earlier once `stop_when` returns true."""
        ...


class Settling:
    """The final phase of a simulation, which heals all faults and checks that the cluster recovers."""

    def __init__(self, world: Stage) -> None:
        self._world = world

    def run(self) -> None:
        """Heal all faults and run the liveness checks.

        Raises:
            InvariantViolation: The nodes disagree, or a job, call or shutdown never finishes.
        """
        world = self._world
        world.outages.heal()
        world.faults.heal()
        for place in world.places:
            node = place.living
            if node is not None:
                node.executor.resize(place.workers)
                if world.options.all_return and node.notes.specs:
                    node.define([kind.spec for kind in world.workload.kinds])
        if not self._agree():
            return
        if world.loaded and world.scene.idle and world.scene.nodes > 1:
            self._be_idle()
        if world.options.leaves and world.loaded and world.living:
            self._let_one_leave()
        if world.outside is None:
            self._end_alone()
        elif self._has_majority(world.outside, within_us=self.heal_bound_us()):
            self._end_together(world.outside)

    def _has_majority(self, outside: Outside, *, within_us: int) -> bool:
        """Return whether the cluster may start jobs.

        In majority mode it may not if too many nodes died and were replaced by nodes with new ids.
        """
        world, limits = self._world, self._world.options.limits
        here = {node.life.node for node in world.living}
        dead = {node.life.node for node in outside.troubles.processes if node.was_killed} - here
        if not limits.majority or len(here) >= (limits.quorum or len(dead) + 1):
            return True
        world.run_until(world.now_us + within_us)
        has_majority = any(map(_may_start, world.living))
        world.seen["no majority came back"] += not has_majority
        return has_majority

    def _let_one_leave(self) -> None:
        world = self._world
        place = world.rng.choice([place for place in world.places if place.living is not None])
        assert place.local is not None
        within_ms = world.rng.choice((0, 500, 10_000))
        place.local.ask(Leave(within_ms))
        place.local.ask(world.workload.last_wish(place.local.ids()))
        if place.disk is not None and len(world.living) == 1:
            self._come_back(place)
        elif place.disk is not None and within_ms < HANDED_MS:
            world.remains.lose(place.name, world.now_us)  # jobs without replicas stay in its journal forever

    def _come_back(self, place: Place) -> None:
        """Restart the only node after its shutdown, so that it runs the jobs left in its journal."""
        world, node = self._world, place.node
        assert node is not None
        world.run_until(world.now_us + LEAVES_MAX_US, lambda: node.is_over)
        if not node.is_over:
            raise BrokenPromise(f"{node.place} was asked to shut down but never exited")
        world.seen["only node left and restarted"] += 1
        back = world.start_at(place)
        # Wait for the node to have slots. Until then, the checks would treat its jobs as unable to run.
        world.run_until(world.now_us + LEAVES_MAX_US, lambda: bool(back.notes.capacity) or not place.workers)
        self._agree()

    # --- remaining jobs -----------------------------------------------------------------------------------------------

    def _end_alone(self) -> None:
        world = self._world
        ends_ms = {node: node.clock.ms() for node in world.living}
        most_us = QUIET_MAX_US + JOB_MAX_US * sum(len(node.ledger.books.live) for node in ends_ms)
        world.run_until(world.now_us + most_us, lambda: all(_is_done(node, at_ms) for node, at_ms in ends_ms.items()))
        for node, at_ms in ends_ms.items():
            ledger = node.ledger
            if ledger.answers.leaving and not node.leaving.left and not node.is_over:
                raise BrokenPromise("the node was asked to shut down but never finished")
            for job in [] if ledger.answers.leaving or node.is_over else ledger.unfinished(at_ms):
                raise BrokenPromise("P1: the job never finished after the load phase", job.job, job.task)
            world.seen["job of a removed task"] += any(
                job.task not in ledger.specs for job in ledger.books.live.values()
            )

    def _end_together(self, outside: Outside) -> None:
        world = self._world
        low = sum(1 for it in outside.accounts.jobs.values() if it.is_low and it.accepted_us and not it.is_over)
        most_us = QUIET_SHARED_MAX_US + self.heal_bound_us() + low * LOW_MAX_US
        losses, told = outside.losses, outside.told

        def is_done() -> bool:
            acts = any(node.notes.leaving or node.engine.has_more for node in world.living)
            return not acts and losses.open(world.living) is None and told.unanswered(world.living) is None

        # Keep waiting while the backlog shrinks. It may shrink slowly if periodic tasks take most of the slots.
        before = losses.left() + 1
        while not is_done() and losses.left() < before:
            before = losses.left()
            world.run_until(world.now_us + most_us, is_done)
        for node in world.living:
            if node.notes.leaving:
                raise BrokenPromise(f"{node.place} was asked to shut down but never exited")
        losses.check(world.living)
        unanswered = told.unanswered(world.living)
        if unanswered is not None:
            raise BrokenPromise(*unanswered)
        if not any(map(_has_backlog, world.living)):
            self._open_windows()
        since_us, patience_us = world.now_us, outside.rounds.patience_us()
        watched = bool(patience_us) and len(world.living) <= WATCHED_MAX_COUNT and world.rng.random() < 0.5
        if watched and not any(map(_has_backlog, world.living)):
            world.run_until(since_us + patience_us)
            outside.rounds.check_all_go_on(world.living, since_us)

    def _open_windows(self) -> None:
        """Check that every member with slots advertises capacity to every other member while no job is waiting."""
        world = self._world

        def are_open() -> bool:
            return not world.members.unused_room(world.living)

        world.run_until(world.now_us + WINDOWS_MAX_US, are_open)
        # Consider only members with a free slot, because periodic tasks may keep all slots busy.
        unused = world.members.unused_room(world.living, idle=True)
        if unused:
            raise BrokenPromise(f"P6: no job is waiting, but {unused}")

    # --- agreement ------------------------------------------------------------------------------------------------

    def heal_bound_us(self) -> int:
        """Return how long the nodes may still disagree about membership after all faults are healed."""
        profile = self._world.profile
        silence_ms = 8 * (profile.silence_ms + 2 * profile.ping_ms)
        suspicion_ms = 2 * profile.suspicion_ms * profile.suspicion_max
        return 1000 * (SOLO_AFTER_MS + silence_ms + suspicion_ms + 2 * profile.retry_ms + 10_000)

    def _agree(self) -> bool:
        """Check that the nodes agree on membership, and that every member replies to a cluster-wide query.

        Returns:
            False if majority mode is on and the majority is permanently lost. No node is declared dead in that state,
            so the member lists cannot converge.
        """
        world = self._world
        began_us, why = world.now_us, ""

        def agreed() -> bool:
            nonlocal why
            why = disagreement(world.living)
            return not why

        world.run_until(began_us + self.heal_bound_us(), agreed)
        if not agreed():
            if world.outside is not None and not self._has_majority(world.outside, within_us=0):
                return False
            raise BrokenPromise(f"{(world.now_us - began_us) / 1e6:.1f} s after all faults were healed: {why}")
        world.seen["agreed after faults"] += bool(world.scene.faults)
        answers_us = world.now_us + 1000 * (8 * world.profile.resend_ms + 2 * world.profile.answer_ms)
        while why := self._ask_all():
            if world.now_us >= answers_us:
                raise BrokenPromise(why)
            world.seen["query repeated after faults"] += 1
        return True

    def _ask_all(self) -> str:
        """Request the cluster status from every node. This may fail briefly after a route is healed.

        Returns:
            A description of the first incomplete reply, or an empty string if all replies are complete.
        """
        world = self._world
        asked = [(place.local, place.local.ask(GetStatus())) for place in world.places if place.living and place.local]
        world.run_until(
            world.now_us + world.profile.answer_ms * 1100,
            lambda: all(ref in local.answers for local, ref in asked),
        )
        for local, ref in asked:
            answer = local.answers.get(ref)
            if not isinstance(answer, ClusterStatus):
                return f"unexpected reply to a status query: {text(answer)}"
            if answer.unreachable or len(answer.members) != len(asked):
                return f"{len(asked)} nodes live, {len(answer.members)} listed, no reply from {answer.unreachable}"
        return ""

    def _be_idle(self) -> None:
        """Check that idle nodes send very few frames."""
        world = self._world
        world.seen["idle"] += 1
        if any(place.disk is not None for place in world.places):
            # Until then, replicas may still be waiting for their former primaries to return.
            world.run_until(world.now_us + 2_000 * SOLO_AFTER_MS)
        before = {node: node.said_count for node in world.living}
        world.run_until(world.now_us + IDLE_US)
        for node, count in before.items():
            tried_per_s = 2 * (8 + len(world.places)) / (world.profile.retry_ms / 1000)
            said_per_s = (node.said_count - count) / (IDLE_US / 1_000_000)
            if said_per_s > IDLE_MAX_PER_S + tried_per_s:
                raise BrokenPromise(f"{node.place} sends {said_per_s:.1f} frames per second while the cluster is idle")


def _is_done(node: Node, at_ms: int) -> bool:
    """Return whether the node has exited or finished every job that it accepted up to `at_ms`."""
    ledger = node.ledger
    return node.is_over or node.leaving.left or (not ledger.answers.leaving and not ledger.unfinished(at_ms))


def _may_start(node: Node) -> bool:
    """Return whether the node sees a majority and may therefore start jobs."""
    return any(one.member.incarnation == node.life and not one.fenced for one in node.engine.members(node.clock.ms()))


def _has_backlog(node: Node) -> bool:
    """Return whether the node has more ready jobs than capacity, which can delay periodic tasks indefinitely."""
    return sum(len(log.shard.ready) for log in node.engine.shards) > node.notes.capacity
