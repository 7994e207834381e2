"""The last phase of a simulation, which checks that the cluster recovers from all faults.

The phase first ends all faults, and then checks these conditions in order:

1. The nodes agree on the member list, and on which node is the owner.
2. Every member replies to a cluster-wide query.
3. Each node applies the expected pauses and overrides. An operator then resumes all jobs and resets all limits.
4. All accepted jobs finish, and no accepted change has been undone.
5. Every shard has its copies in different zones, and on a durable disk.
6. Every periodic task keeps running.
7. All engines are idle and hold no leftovers.
"""

import re
from collections.abc import Callable

from zhero._model.rules.policies import limits_of
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import LOSS_TTL_MS, SOLO_AFTER_MS
from zhero._model.schema.overrides import SetLimit
from zhero._model.schema.requests import Answer, ClusterStatus, GetStatus, Leave, PauseJobs, RetryFailedJob
from zhero._model.schema.values import JobState

from ..checkers.children import awaited_jobs, awaits_lost_child, awaits_unknown_job
from ..checkers.cluster import ClusterChecker
from ..checkers.leftovers import find_leftovers
from ..checkers.membership import find_disagreement
from ..checkers.overrides import OverrideChecker
from ..checkers.pauses import PauseChecker
from ..coverage import count_exemption
from ..processes.address import SimAddress
from ..processes.callers import RESENDING_MAX_US
from ..processes.node import SimNode
from ..trace import InvariantViolation, format_value
from .target import FaultTarget

FINISH_MAX_US = 120_000_000
JOB_MAX_US = 20_000_000
"""The time that each unfinished job adds to the deadline by which a single node must finish all its jobs."""
CLUSTER_FINISH_MAX_US = 90_000_000
# Low-priority jobs are slow to finish, because only one in 16 assignments goes to such a job. With few worker slots and
# a slow network, each assignment takes more than a second.
LOW_PRIORITY_JOB_MAX_US = 20_000_000
"""The time that each unfinished low-priority job adds to the deadline by which a cluster must finish all its jobs."""
LEAVE_MAX_US = 30_000_000
"""The maximum time that a node is allowed to take to exit after it is asked to shut down."""
HANDOFF_MIN_MS = 10_000
"""The shortest shutdown timeout that gives a node enough time to hand off its jobs to other nodes."""
WINDOWS_MAX_US = 20_000_000
"""How long a member of an idle cluster may report to its peers that it has no capacity for their jobs.

The delay is allowed because periodic jobs can occupy the member's worker slots for a while.
"""
WATCHED_MAX_COUNT = 5
"""The maximum number of nodes for which a simulation checks at its end that periodic tasks keep running.

The check is too slow for larger clusters.
"""
LEFTOVERS_MAX_US = 90_000_000
"""How long an engine may keep something that it no longer needs, after all jobs have finished."""
EXCHANGE_MAX_US = 20_000_000
"""How long the members of a healthy cluster may need to exchange pauses, definitions and the contents of shards."""
_POLL_US = 700_000
IDLE_US = 10_000_000
"""How long the traffic of an idle cluster is measured."""
IDLE_MAX_PER_S = 1.0
"""The maximum frames per second that an idle node may send. Heartbeats and reconnection attempts do not count."""


class LivenessPhase:
    """The final phase of a simulation, which heals all faults and checks that the cluster recovers."""

    def __init__(self, simulation: FaultTarget) -> None:
        self._simulation = simulation

    def run(self) -> None:
        """End all faults, and check that the cluster recovers and finishes its jobs.

        Raises:
            InvariantViolation: The nodes disagree, or a job, call or shutdown never finishes.
        """
        simulation = self._simulation
        simulation.heal()
        for address in simulation.addresses:
            node = address.live_node
            if node is not None:
                node.executor.resize(address.workers)
                if simulation.options.restores_tasks and node.observed.specs:
                    node.define([sim_task.spec for sim_task in simulation.workload.sim_tasks])
        if not self._check_convergence():
            return
        if any(client.has_sent_rule for client in simulation.clients):
            # A repeated call would otherwise pause or limit jobs again after the operator has released them.
            simulation.run_until(simulation.now_us + RESENDING_MAX_US + _POLL_US)
        if simulation.cluster_checker is not None and simulation.cluster_checker.pause_checker.filters:
            self._check_pauses_and_resume(simulation.cluster_checker.pause_checker)
        if simulation.cluster_checker is not None and simulation.cluster_checker.override_checker.model.calls:
            self._check_overrides_and_reset(simulation.cluster_checker.override_checker)
        if simulation.generates_load and simulation.scenario.idle and simulation.scenario.nodes > 1:
            self._check_idle_traffic()
        if simulation.options.node_leaves and simulation.generates_load and simulation.live_nodes:
            self._shut_down_one_node()
        if simulation.cluster_checker is None:
            self._check_single_node_finishes()
            self._check_no_leftovers(
                {
                    job
                    for node in simulation.live_nodes
                    for job in node.job_model.state.jobs
                    if node.engine.status.shards.find_job(job) is None
                }
            )
        elif self._has_majority(simulation.cluster_checker, within_us=self.heal_bound_us()):
            self._check_cluster_finishes(simulation.cluster_checker)
            self._await_no_violation(simulation.cluster_checker.loss_report_checker.find_unreported)
            awaited = awaited_jobs(simulation.live_nodes)
            if awaited:
                count_exemption(simulation.coverage, "P6: a parcel was not delivered", "its job may be in a lost shard")
            self._check_no_leftovers(simulation.cluster_checker.loss_checker.gone_jobs(simulation.live_nodes) - awaited)

    def _has_majority(self, cluster_checker: ClusterChecker, *, within_us: int) -> bool:
        """Return whether the cluster has the majority that it needs to start jobs, waiting `within_us` if necessary.

        The result is always True unless the simulation uses `partition="majority"`.
        """
        simulation, limits = self._simulation, self._simulation.options.limits
        live_ids = {node.incarnation.node for node in simulation.live_nodes}
        # The cluster loses its majority if too many nodes have died and were replaced by nodes with new ids.
        dead = {node.incarnation.node for node in cluster_checker.fault_history.processes if node.was_killed} - live_ids
        if not limits.majority or len(live_ids) >= (limits.quorum or len(dead) + 1):
            return True
        simulation.run_until(simulation.now_us + within_us)
        # Each node has its own voters, so some may keep waiting for the dead ones while another has a majority.
        has_majority = bool(simulation.live_nodes) and all(map(_may_start, simulation.live_nodes))
        simulation.coverage["no majority came back"] += not has_majority
        return has_majority

    def _await_no_violation(self, find: Callable[[], InvariantViolation | None]) -> None:
        """Give the nodes time to exchange their states, until `find` no longer returns an error. Otherwise raise it."""
        simulation = self._simulation
        deadline_us = simulation.now_us + EXCHANGE_MAX_US
        while (violation := find()) is not None:
            if simulation.now_us >= deadline_us:
                raise violation
            simulation.run_until(simulation.now_us + _POLL_US)

    def _check_pauses_and_resume(self, pause_checker: PauseChecker) -> None:
        """Check that every node reports the expected pauses. Then resume all jobs, so that they can finish."""
        simulation = self._simulation

        def find_mismatch() -> InvariantViolation | None:
            statuses = [
                (node, answer) for node, answer in self._request_statuses() if isinstance(answer, ClusterStatus)
            ]
            mismatches = (pause_checker.find_mismatch(*status, simulation.now_us) for status in statuses)
            return next(filter(None, mismatches), None)

        self._await_no_violation(find_mismatch)
        callers = [address.local_caller for address in simulation.addresses if address.live_node is not None]
        for task, where in pause_checker.filters:
            for caller in filter(None, callers):
                caller.call(PauseJobs(task, where, is_lifted=True))

    def _check_overrides_and_reset(self, checker: OverrideChecker) -> None:
        """Check that all nodes have the expected overrides. Then reset these, so that the jobs finish in time."""
        simulation = self._simulation
        self._await_no_violation(lambda: checker.find_mismatch(simulation.live_nodes, simulation.now_us))
        callers = [address.local_caller for address in simulation.addresses if address.live_node is not None]
        for caller in [*filter(None, callers)][:1]:
            for name, key in [*checker.model.calls]:
                caller.call(SetLimit(name, key, is_reset=True))

    def _shut_down_one_node(self) -> None:
        simulation = self._simulation
        address = simulation.rng.choice([address for address in simulation.addresses if address.live_node is not None])
        assert address.local_caller is not None
        within_ms = simulation.rng.choice((0, 500, 10_000))
        address.local_caller.call(Leave(within_ms))
        address.local_caller.call(simulation.workload.draw_enqueue(address.local_caller.ids()))
        if address.disk is not None and len(simulation.live_nodes) == 1:
            self._restart_only_node(address)
        elif address.disk is not None and within_ms < HANDOFF_MIN_MS:
            # Jobs without replicas stay in its journal forever.
            simulation.disk_history.record_loss(address.name, simulation.now_us)

    def _restart_only_node(self, address: SimAddress) -> None:
        """Restart the cluster's only node after its shutdown, so that it runs the jobs left in its journal."""
        simulation, node = self._simulation, address.node
        assert node is not None
        simulation.run_until(simulation.now_us + LEAVE_MAX_US, lambda: node.has_exited)
        if not node.has_exited:
            raise InvariantViolation(f"{node.address} was asked to shut down but never exited")
        simulation.coverage["only node left and restarted"] += 1
        restarted = simulation.start_at(address)
        # Wait for the node to have slots. Until then, the checks would treat its jobs as unable to run.
        simulation.run_until(
            simulation.now_us + LEAVE_MAX_US, lambda: bool(restarted.observed.capacity) or not address.workers
        )
        self._check_convergence()

    # --- remaining jobs -----------------------------------------------------------------------------------------------

    def _check_single_node_finishes(self) -> None:
        simulation = self._simulation
        ends_ms = {node: node.clock.now_ms() for node in simulation.live_nodes}
        max_us = FINISH_MAX_US + JOB_MAX_US * sum(len(node.job_model.state.live) for node in ends_ms)
        simulation.run_until(
            simulation.now_us + max_us, lambda: all(_is_done(node, at_ms) for node, at_ms in ends_ms.items())
        )
        for node, at_ms in ends_ms.items():
            job_model = node.job_model
            if job_model.reply_model.is_leaving and not node.shutdown_checker.has_left and not node.has_exited:
                raise InvariantViolation("the node was asked to shut down but never finished its shutdown")
            for job in [] if job_model.reply_model.is_leaving or node.has_exited else job_model.unfinished(at_ms):
                raise InvariantViolation("P1: the job never finished after all faults were healed", job.job, job.task)
            simulation.coverage["job of a removed task"] += any(
                job.task not in job_model.specs for job in job_model.state.live.values()
            )

    def _give_up_lost_queue(self) -> None:
        """Decide as an operator that a delayed queue whose journal is still missing will not return."""
        for address in self._simulation.addresses:
            log = None if address.live_node is None else address.live_node.engine.status.shards.delayed
            if log is None or address.local_caller is None or not log.shard.queue.expects_older_jobs:
                continue
            jobs, policies = log.shard.jobs, log.shard.queue.policies
            ready = [job for job in jobs.live() if jobs.state(job) is JobState.READY]
            ordered = [job for job in ready if any(item.in_order for item in limits_of(jobs.header_of(job), policies))]
            for job in ordered[:1]:
                address.local_caller.call(RetryFailedJob(job))

    def _let_doubts_expire(self) -> None:
        """Skip the time for which a job that no member has may be in a lost shard or on an absent host."""
        simulation = self._simulation
        for node in simulation.live_nodes:
            node.suspend()
        simulation.skip_time(1000 * LOSS_TTL_MS)

    def _check_cluster_finishes(self, cluster_checker: ClusterChecker) -> None:
        simulation = self._simulation
        low_priority_count = sum(
            1
            for history in cluster_checker.histories.jobs.values()
            if history.is_low_priority and history.accepted_us and not history.is_finished
        )
        max_us = CLUSTER_FINISH_MAX_US + self.heal_bound_us() + low_priority_count * LOW_PRIORITY_JOB_MAX_US
        loss_checker, reply_checker = cluster_checker.loss_checker, cluster_checker.reply_checker

        def is_done() -> bool:
            is_active = any(node.observed.is_leaving or node.engine.has_more for node in simulation.live_nodes)
            return (
                not is_active
                and loss_checker.find_unfinished(simulation.live_nodes) is None
                and reply_checker.find_unanswered(simulation.live_nodes) is None
            )

        simulation.run_until(simulation.now_us + self.heal_bound_us(), is_done)
        self._give_up_lost_queue()
        # Keep waiting while the backlog moves. It may move slowly if periodic tasks take most of the slots. Its size
        # does not show that, because a call that has waited for a node to recover can still add jobs.
        while not is_done():
            backlog = loss_checker.unfinished_jobs()
            simulation.run_until(simulation.now_us + max_us, is_done)
            if backlog <= loss_checker.unfinished_jobs():
                break
        if not is_done() and awaits_lost_child(simulation.live_nodes):
            simulation.coverage["loss expired for a waiting parent"] += 1
            self._let_doubts_expire()
            simulation.run_until(simulation.now_us + max_us, is_done)
        if not all(address.live_node for address in simulation.addresses):  # That host may be across a partition.
            simulation.run_until(simulation.now_us + max_us, lambda: not awaits_unknown_job(simulation.live_nodes))
            if awaits_unknown_job(simulation.live_nodes):
                self._let_doubts_expire()
                simulation.run_until(simulation.now_us + max_us, is_done)
        for node in simulation.live_nodes:
            if node.observed.is_leaving:
                raise InvariantViolation(f"{node.address} was asked to shut down but never exited")
        self._await_no_violation(lambda: cluster_checker.child_checker.find_leftover(simulation.live_nodes))
        simulation.run_until(simulation.now_us + max_us, is_done)  # The last parcels may have started jobs.
        loss_checker.check(simulation.live_nodes)
        cluster_checker.message_checker.check_all_settled(simulation.live_nodes, simulation.now_us)
        cluster_checker.failure_handler_checker.check_failed_jobs(simulation.live_nodes)
        cluster_checker.cleanup_checker.check_none_lost(simulation.live_nodes)
        unanswered = reply_checker.find_unanswered(simulation.live_nodes)
        if unanswered is not None:
            raise InvariantViolation(*unanswered)
        cluster_checker.unique_checker.check_newest_ran(
            lambda job: loss_checker.is_stuck(simulation.live_nodes, job), simulation.now_us
        )
        self._await_no_violation(
            lambda: (
                cluster_checker.change_checker.find_stale(simulation.live_nodes, simulation.now_us)
                or cluster_checker.occurrence_checker.find_outdated_period(simulation.live_nodes)
                or cluster_checker.erasure_checker.find_remains(simulation.live_nodes, simulation.now_us)
                or cluster_checker.hold_checker.find_held(simulation.live_nodes)
                or cluster_checker.dynamic_schedule_checker.find_stuck(simulation.live_nodes)
            )
        )
        self._await_no_violation(lambda: cluster_checker.placement_checker.find_misplaced(simulation.live_nodes))
        if not any(map(_has_backlog, simulation.live_nodes)):
            self._check_windows_open()
        since_us, wait_us = simulation.now_us, cluster_checker.occurrence_checker.max_wait_us(simulation.live_nodes)
        watched = bool(wait_us) and len(simulation.live_nodes) <= WATCHED_MAX_COUNT and simulation.rng.random() < 0.5
        # A backlog can delay a periodic job for any length of time.
        if watched and not any(map(_has_backlog, simulation.live_nodes)):
            simulation.run_until(since_us + wait_us)
            cluster_checker.occurrence_checker.check_all_continue(simulation.live_nodes, since_us)

    def _check_no_leftovers(self, finished: set[JobId]) -> None:
        """Check that every engine becomes idle, and drops the `finished` jobs and the shards that it does not need."""
        simulation = self._simulation
        deadline_us = simulation.now_us + LEFTOVERS_MAX_US

        def find() -> set[str]:
            return find_leftovers([node for node in simulation.live_nodes if not node.observed.is_leaving], finished)

        lasting = find()
        while lasting and simulation.now_us < deadline_us:
            simulation.run_until(simulation.now_us + _POLL_US)
            lasting &= find()
        if lasting:
            first = min(lasting)
            raise InvariantViolation(f"P6: all jobs have finished, but {first}", *re.findall("[0-9a-f]{32}", first))

    def _check_windows_open(self) -> None:
        """Check that, in an idle cluster, each member that has worker slots offers to run the jobs of all its peers."""
        simulation = self._simulation

        def are_open() -> bool:
            return not simulation.membership_checker.find_unused_capacity(simulation.live_nodes)

        simulation.run_until(simulation.now_us + WINDOWS_MAX_US, are_open)
        # Consider only members with a free slot, because periodic tasks may keep all slots busy.
        unused = simulation.membership_checker.find_unused_capacity(simulation.live_nodes, idle=True)
        if unused:
            raise InvariantViolation(f"P6: no job is waiting, but {unused}")

    # --- agreement ------------------------------------------------------------------------------------------------

    def heal_bound_us(self) -> int:
        """Return how long the nodes are allowed to disagree about the member list after all faults have ended."""
        profile = self._simulation.profile
        silence_ms = 8 * (profile.silence_ms + 2 * profile.ping_ms)
        suspicion_ms = 2 * profile.suspicion_ms * profile.suspicion_max
        return 1000 * (SOLO_AFTER_MS + silence_ms + suspicion_ms + 2 * profile.retry_ms + 10_000)

    def _check_convergence(self) -> bool:
        """Check that the nodes agree on the member list, and that every member replies to a cluster-wide query.

        Returns:
            True if the check passed. False if the check was skipped because the cluster has permanently lost its
            majority.
        """
        simulation = self._simulation
        started_us, reason = simulation.now_us, ""

        def agreed() -> bool:
            nonlocal reason
            reason = find_disagreement(simulation.live_nodes)
            return not reason

        simulation.run_until(started_us + self.heal_bound_us(), agreed)
        if not agreed():
            # Without a majority no node is declared dead. Dead nodes then stay in the member lists, so the lists never
            # become correct.
            if simulation.cluster_checker is not None and not self._has_majority(
                simulation.cluster_checker, within_us=0
            ):
                return False
            raise InvariantViolation(
                f"{(simulation.now_us - started_us) / 1e6:.1f} s after all faults were healed: {reason}"
            )
        simulation.coverage["agreed after faults"] += bool(simulation.scenario.faults)
        deadline_us = simulation.now_us + 1000 * (8 * simulation.profile.resend_ms + 2 * simulation.profile.answer_ms)
        while reason := self._query_all_nodes():
            if simulation.now_us >= deadline_us:
                raise InvariantViolation(reason)
            simulation.coverage["query repeated after faults"] += 1
        return True

    def _query_all_nodes(self) -> str:
        """Request the cluster status from every node. Replies may be incomplete shortly after a network outage.

        Returns:
            A description of the first incomplete reply, or an empty string if all replies are complete.
        """
        answers = self._request_statuses()
        for _, answer in answers:
            if not isinstance(answer, ClusterStatus):
                return f"a status query got an unexpected reply: {format_value(answer)}"
            if answer.unreachable or len(answer.members) != len(answers):
                return (
                    f"the cluster status lists {len(answer.members)} of {len(answers)} live nodes, "
                    f"and these members did not reply: {answer.unreachable}"
                )
        return ""

    def _request_statuses(self) -> list[tuple[SimNode, Answer | None]]:
        """Request the cluster status from every node, and return each node with its reply, or with None."""
        simulation = self._simulation
        queries = [
            (node, address.local_caller, address.local_caller.call(GetStatus()))
            for address in simulation.addresses
            if (node := address.live_node) and address.local_caller
        ]
        simulation.run_until(
            simulation.now_us + simulation.profile.answer_ms * 1100,
            lambda: all(ref in caller.answers for _, caller, ref in queries),
        )
        return [(node, caller.answers.get(ref)) for node, caller, ref in queries]

    def _check_idle_traffic(self) -> None:
        """Check that idle nodes send very few frames."""
        simulation = self._simulation
        simulation.coverage["idle"] += 1
        if any(address.disk is not None for address in simulation.addresses):
            # Until then, replicas may still be waiting for their former primaries to return.
            simulation.run_until(simulation.now_us + 2_000 * SOLO_AFTER_MS)
        simulation.run_until(  # A node checks for a lost shard many seconds after its primary has gone.
            simulation.now_us + EXCHANGE_MAX_US,
            lambda: not any(node.engine.status.is_failover_pending for node in simulation.live_nodes),
        )
        before = {node: node.sent_count for node in simulation.live_nodes}
        simulation.run_until(simulation.now_us + IDLE_US)
        for node, count in before.items():
            retries_per_s = 2 * (8 + len(simulation.addresses)) / (simulation.profile.retry_ms / 1000)
            sent_per_s = (node.sent_count - count) / (IDLE_US / 1_000_000)
            if sent_per_s > IDLE_MAX_PER_S + retries_per_s:
                raise InvariantViolation(
                    f"{node.address} sends {sent_per_s:.1f} frames per second while the cluster is idle"
                )


def _is_done(node: SimNode, at_ms: int) -> bool:
    """Return whether the node has exited, or has finished all jobs that it accepted before or at `at_ms`."""
    job_model = node.job_model
    return (
        node.has_exited
        or node.shutdown_checker.has_left
        or (not job_model.reply_model.is_leaving and not job_model.unfinished(at_ms))
    )


def _may_start(node: SimNode) -> bool:
    """Return whether the node can reach a majority of the members, and is therefore allowed to start jobs."""
    return any(
        status.member.incarnation == node.incarnation and not status.fenced
        for status in node.engine.status.members(node.clock.now_ms())
    )


def _has_backlog(node: SimNode) -> bool:
    """Return whether the node has more ready jobs than it can run at once."""
    return sum(len(log.shard.jobs.ready) for log in node.engine.status.shards) > node.observed.capacity
