"""Exemptions apply only where the simulator knows their cause, and the summary reports how often each was used."""

from __future__ import annotations

import pytest

from tests.sim.__main__ import main
from tests.sim.checkers.cluster import ClusterChecker
from tests.sim.checkers.copies import jobs_in_memory
from tests.sim.checkers.job_history import JobHistory
from tests.sim.coverage import count_exemption
from tests.sim.runner import SeedResult, SeedSummary
from tests.sim.scenario import DiskScenario, Scenario
from tests.sim.simulation import Simulation
from tests.sim.tasks import ENQUEUED_TASKS, SimTask
from tests.sim.trace import InvariantViolation, TraceStep
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.engine.ports.disk import DiskPort
from zhero._model.schema.journal import JournalContents
from zhero._model.schema.messages import DropReplica, Frame
from zhero._model.schema.requests import Accepted, Enqueue
from zhero._model.schema.values import TaskSpec

SECOND_US = 1_000_000


def start_cluster(nodes: int, disks: DiskScenario | None = None) -> tuple[Simulation, ClusterChecker]:
    """Start a cluster without load or faults, and wait until it is healthy."""
    scenario = Scenario(nodes=nodes, hosts=nodes, profile="fast")
    simulation = Simulation(0, generates_load=False, scenario=scenario, sim_tasks=ENQUEUED_TASKS, disks=disks or "none")
    assert simulation.options.limits.backups == 1
    assert simulation.cluster_checker is not None
    simulation.start()
    simulation.run_until(20 * SECOND_US)
    return simulation, simulation.cluster_checker


def enqueue_delayed(simulation: Simulation, checker: ClusterChecker) -> JobHistory:
    """Enqueue a job that is due in 30 s, and wait until it is accepted."""
    caller = simulation.local_caller
    job = caller.ids().take()
    ref = caller.call(Enqueue("quick", [(job, b"\x80")], delay_ms=30_000))
    simulation.run_until(simulation.now_us + SECOND_US)
    assert caller.answers[ref] == Accepted([job])
    return checker.histories.jobs[job]


@pytest.mark.parametrize("kills_holders", variants([True, False], in_ci=[True]))
def test_loss_is_exempt_only_if_every_copy_was_destroyed(kills_holders: bool) -> None:
    simulation, checker = start_cluster(4)
    history = enqueue_delayed(simulation, checker)
    victims = [node for node in simulation.live_nodes if (history.job in jobs_in_memory(node)) is kills_holders]
    assert len(victims) == 2
    for node in victims:
        node.exit(killed=True)
    assert checker.loss_checker.may_be_lost(history) is kills_holders


@pytest.mark.parametrize("is_released", variants([True, False], in_ci=[True]))
def test_replica_of_a_blocked_backup_is_a_copy_unless_its_primary_has_released_it(is_released: bool) -> None:
    quick = SimTask(TaskSpec("quick"), run_ms=(10, 10))
    script = Script("a", "b", "c", tasks=[quick], journals=False)
    script.form_cluster("a", "b")
    job = script.enqueue("a", quick, delay_s=30)
    script.start("c")
    script.wait_until_healthy()
    script.require(job not in jobs_in_memory(script.node("c")), "b is the only backup")
    script.block_loop("b", seconds=10)
    script.enqueue("a", quick, delay_s=1)  # The missing acknowledgement makes the owner replace b.
    script.wait_until(lambda: job in jobs_in_memory(script.node("c")))
    if is_released:
        script.wait_until(lambda: script.node("b").incarnation not in script.delayed_queue("a").backups)
        script.wait(seconds=0.1)
    script.kill("a", "c")
    script.require(job in jobs_in_memory(script.node("b")), "b still has its replica")

    script.wait(seconds=40)
    script.finish()
    assert script.has_succeeded(job) is not is_released


@pytest.mark.parametrize("is_from_dead_primary", variants([True, False], in_ci=[True]))
def test_release_explains_a_loss_only_if_the_dead_primary_sent_it(is_from_dead_primary: bool) -> None:
    simulation, checker = start_cluster(3)
    job = enqueue_delayed(simulation, checker).job
    nodes = list(simulation.live_nodes)
    [(primary, log)] = [
        (node, log) for node in nodes for log in node.engine.status.shards if job in log.shard.jobs.live()
    ]
    [bystander] = [node for node in nodes if job not in jobs_in_memory(node)]
    [backup] = [node for node in nodes if node not in (primary, bystander)]
    primary.exit(killed=True)
    sender = primary if is_from_dead_primary else backup
    frame = Frame(sender.incarnation, bystander.incarnation, [], [DropReplica(log.id)])
    step = TraceStep(simulation.now_us, 0, 0, "bystander", "frame", frame)

    # The checker does not see the backup's copy, as if a bug in the takeover had dropped the job.
    checker.copies.after_step(bystander, step, [primary, bystander])
    assert (job in checker.copies.destroyed) is is_from_dead_primary


def test_job_in_a_journal_is_not_destroyed_although_the_engine_ignores_it(monkeypatch: pytest.MonkeyPatch) -> None:
    simulation, checker = start_cluster(2, DiskScenario(levels=("power",)))
    enqueue_delayed(simulation, checker)
    restore = DiskPort.restore
    monkeypatch.setattr(DiskPort, "restore", lambda engine, _, now_ms: restore(engine, JournalContents(), now_ms))
    simulation.outages.inject_final_blackout()
    with pytest.raises(InvariantViolation, match="is lost, although no fault destroyed its last copy"):
        simulation.check_liveness()


def test_two_owners_are_an_exemption_during_a_partition() -> None:
    simulation, checker = start_cluster(2)
    simulation.routes.cut("web-1", "web-2")
    simulation.routes.cut("web-2", "web-1")
    simulation.run_until(40 * SECOND_US)
    assert checker.fault_history.owners_count() == 2
    assert "partition" in checker.fault_history.find_partitioned_owners(simulation.now_us)
    simulation.routes.heal_all()
    simulation.run_until(90 * SECOND_US)
    assert checker.fault_history.find_partitioned_owners(simulation.now_us - SECOND_US) == ""


def test_two_owners_are_no_exemption_without_a_partition() -> None:
    simulation, checker = start_cluster(3)
    (owner,) = [node for node in simulation.live_nodes if node.engine.status.shards.delayed is not None]
    owner.loop.pause(30_000)
    simulation.run_until(45 * SECOND_US)
    assert checker.fault_history.owners_count() == 2
    assert checker.fault_history.find_partitioned_owners(20 * SECOND_US) == ""


@pytest.mark.parametrize(
    ("has_journal", "has_newcomer", "is_exempt"),
    variants([(False, False, True), (False, True, False), (True, False, False)], in_ci=[(False, False, True)]),
)
def test_rate_limit_starts_afresh_only_after_the_last_process_has_exited_without_a_journal(
    has_journal: bool, has_newcomer: bool, is_exempt: bool
) -> None:
    script = Script("old", "new", tasks=[], journals=has_journal)
    script.form_cluster("old")
    if has_newcomer:
        script.start("new")
    script.kill("old")
    assert script.simulation.cluster_checker is not None
    fault_history, now_us = script.simulation.cluster_checker.fault_history, script.simulation.now_us
    assert fault_history.was_emptied(now_us) is is_exempt
    assert not fault_history.was_emptied(now_us + 1)


def test_summary_adds_up_the_uses_of_each_exemption() -> None:
    summary = SeedSummary()
    for seed in range(3):
        result = SeedResult(seed)
        count_exemption(result.coverage, "a job ran twice", "a node was killed")
        summary.add(result)
    assert "        3  a job ran twice (a node was killed)" in summary.format_lines()


@pytest.mark.slow
def test_replay_prints_the_exemptions(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--seed", "5", "--disks", "none"])
    assert "exemptions used:" in capsys.readouterr().out
