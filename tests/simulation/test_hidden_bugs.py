"""The checkers report a bug in the core even if something unrelated has happened that looks like an explanation.

Each script runs twice: it passes with the real core, and violates one invariant with a patched core.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import pytest

from tests.sim.checkers.copies import witnessed_jobs
from tests.sim.checkers.membership import find_disagreement
from tests.sim.coverage import exemptions_in
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.simulation.test_forgotten_logs import return_with_finished_workflow
from tests.support.flows import FLOW, step
from tests.support.patching import Patch, wrap
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.calls.admission import Admission
from zhero._core.dispatch.waiters import Waiters
from zhero._core.dispatch.workflows.runner import WorkflowRunner
from zhero._core.effects.buffer import EffectBuffer
from zhero._core.engine.engine import Engine
from zhero._core.engine.ports.disk import DiskPort
from zhero._core.engine.rounds import Rounds
from zhero._core.failover import hold_rules, workers
from zhero._core.failover.hold import Hold
from zhero._core.failover.reconcile import _ChunkMerge
from zhero._core.failover.shard_merge import ShardMerge
from zhero._core.replication.backup import Replica
from zhero._core.replication.log import ShardLog
from zhero._core.replication.readiness import Readiness
from zhero._core.shard import lineage
from zhero._core.shard.limiter import Limiter
from zhero._core.shard.queue import JobQueue
from zhero._model.codec.values import encode
from zhero._model.rules.erasures import Erasures, key_of_tags
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.copies import CopyInfo
from zhero._model.schema.effects import Effect, Reply, Start
from zhero._model.schema.entries import Entry, HoldEnded, Put, Replaced
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.events import ProcessPaused
from zhero._model.schema.ids import JobId, NodeId, child_key, is_child_key, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.members import MemberState
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.records import Chunk
from zhero._model.schema.requests import (
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    ChildAction,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    JobList,
    Leave,
    ListJobs,
    Refusal,
    Refused,
    SendMail,
    TendChildren,
)
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.tags import tag_headers
from zhero._model.schema.values import JobState, Run, TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(10, 10))
SERIAL = SimTask(TaskSpec("serial", limits=(LimitSpec("serial()", 1, in_order=True),)), run_ms=(200, 200))
LIMITED = SimTask(TaskSpec("limited", limits=(LimitSpec("limited()", running=1),)), run_ms=(3_000, 3_000))
INDEX = SimTask(TaskSpec("index", unique=UniqueRule(("text",), "replace")), run_ms=(10, 10))
ENDLESS = SimTask(TaskSpec("endless"), run_ms=(600_000, 600_000), stoppable=False)
HOURLY = SimTask(TaskSpec("hourly", frequency_ms=3_600_000), run_ms=(10, 10))
SHORT_ID_TTL = Limits(id_ttl_ms=1_000)


def start_young_cluster(script: Script, *names: str) -> None:
    """Start nodes, and continue as soon as they know each other. The first node becomes the owner."""
    for name in names:
        script.start(name)
        script.wait_until(lambda: not find_disagreement(script.simulation.live_nodes))


def enqueue_with_custom_id(script: Script) -> JobId:
    job = keyed_id("quick", "order-1")
    script.call("a", Enqueue("quick", [(job, NO_PARAMS)], keyed=True))
    script.wait(seconds=0.2)
    return job


def is_held(script: Script, name: str, job: JobId) -> bool:
    return any(log.shard.jobs.state(job) is JobState.HELD for log in script.node(name).engine.status.shards)


def check_for_stale_state(script: Script) -> None:
    simulation = script.simulation
    assert simulation.cluster_checker is not None
    if violation := simulation.cluster_checker.change_checker.find_stale(simulation.live_nodes, simulation.now_us):
        raise violation


# --- scripts ----------------------------------------------------------------------------------------------------------


def queue_jobs_in_order() -> None:
    script = Script("a", tasks=[SERIAL])
    script.start("a")
    jobs = [script.enqueue("a", SERIAL) for _ in range(3)]
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))


def stop_the_owner_during_a_limited_run() -> None:
    script = Script("a", "b", "c", tasks=[LIMITED], workers=2)
    script.set_workers("a", 0)
    start_young_cluster(script, "a", "b", "c")
    script.stop("c")
    jobs = [script.enqueue("a", LIMITED) for _ in range(2)]
    script.wait_until(lambda: script.runs)
    script.stop("a")
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))


def submit_a_custom_id_twice() -> None:
    script = Script("a", tasks=[QUICK])
    script.start("a")
    enqueue_with_custom_id(script)
    enqueue_with_custom_id(script)


def submit_the_id_of_a_discarded_job(*, after_s: float = 0) -> Script:
    task = replace(QUICK, spec=replace(QUICK.spec, result_ttl_ms=0), ends=(("raise", 1),))
    script = Script("a", tasks=[task], limits=SHORT_ID_TTL)
    script.start("a")
    job = enqueue_with_custom_id(script)
    script.require(script.call("a", DiscardFailedJob(job)) == ActionResult(True), "the job has failed")
    script.wait(seconds=after_s)
    enqueue_with_custom_id(script)
    return script


def resend_a_finished_job(*, later_jobs_count: int, keyed: bool = False) -> Script:
    script = Script("a", tasks=[QUICK], limits=Limits(results_max_count=2))
    script.start("a")
    job = keyed_id("quick", "order-1") if keyed else script.new_job("a")
    call = Enqueue("quick", [(job, NO_PARAMS)], keyed=keyed)
    script.call("a", call)
    for _ in range(later_jobs_count):
        script.enqueue("a", QUICK)
    script.wait(seconds=1)
    script.call("a", replace(call, is_resent=True))
    script.wait(seconds=1)
    return script


def resend_a_workflow_whose_result_was_evicted() -> None:
    script = Script("a", tasks=[QUICK, ONCE, SimTask(FLOW, run_ms=(0, 0))], limits=Limits(results_max_count=2))
    script.start("a")
    call = Enqueue(FLOW.name, [(script.new_job("a"), NO_PARAMS)], steps=[step(1, task="once")])
    script.call("a", call)
    script.wait(seconds=3)
    for _ in range(3):
        script.enqueue("a", QUICK, delay_s=0.1)  # Its result is stored in the delayed shard, like the workflow's.
    script.wait(seconds=1)
    script.call("a", replace(call, is_resent=True))
    script.wait(seconds=3)


def let_the_id_of_an_at_most_once_job_expire() -> None:
    script = Script("a", tasks=[ONCE, QUICK], limits=SHORT_ID_TTL)
    script.start("a")
    script.enqueue("a", ONCE)
    script.wait(seconds=2)
    script.enqueue("a", QUICK)


def replace_arguments_while_a_bystander_is_paused() -> None:
    script = Script("a", "b", "c", tasks=[INDEX])
    start_young_cluster(script, "a", "b", "c")
    script.pause("c", seconds=0.1)
    for number in range(2):
        params = encode({"n": number, "text": "key"}, "params")
        script.call("a", Enqueue("index", [(script.new_job("a"), params)], delay_ms=1_000))
        script.wait(seconds=0.1)
    script.wait_until(lambda: script.runs)


def find_a_job_after_a_bystander_has_died() -> None:
    script = Script("a", "b", "c", tasks=[QUICK])
    start_young_cluster(script, "a", "b", "c")
    job = script.enqueue("a", QUICK, delay_s=60)
    script.kill("c")
    script.wait(seconds=0.1)
    script.call("b", FindJob(job))


def ignore_interruptions(script: Script, name: str) -> None:
    """Let the runs of a node outlast its shutdown, like coroutines that suppress their cancellation."""
    script.node(name).executor.stop = lambda job, *, requeue: True  # type: ignore[method-assign]


def stop_three_workers_of_one_job() -> None:
    script = Script("a", "b", "c", tasks=[ENDLESS], limits=Limits(crash_delay_ms=100))
    script.set_workers("a", 0)
    script.set_workers("c", 0)
    start_young_cluster(script, "a", "c")
    script.send("a", AwaitResult(script.enqueue("a", ENDLESS)))
    script.stop("c")
    for count in (1, 2, 3):
        script.start("b")
        script.wait_until(lambda count=count: len(script.runs) == count)  # type: ignore[misc]
        node = script.node("b")
        ignore_interruptions(script, "b")
        script.send("b", Leave(500))
        script.wait_until(lambda node=node: node.has_exited)  # type: ignore[misc]
    script.wait(seconds=0.5)


def fail_journal(script: Script, name: str) -> None:
    """Make a sync fail, stop the node, and repair the disk."""
    node = script.node(name)
    script.disk(name).fails = True
    script.send(name, Enqueue("endless", [(script.new_job(name), NO_PARAMS)], delay_ms=3_600_000))
    script.wait_until(lambda: node.is_disk_failing)
    script.send(name, Leave(0))
    script.wait_until(lambda: node.has_exited)
    script.disk(name).fails = False


def interrupt_the_only_node(*interruptions: Callable[[Script, str], None]) -> Script:
    """End one run of a job with each interruption, and restart the node each time."""
    script = Script("a", tasks=[replace(ENDLESS, stoppable=True)], limits=Limits(crash_delay_ms=100))
    start_young_cluster(script, "a")
    script.enqueue("a", ENDLESS)
    script.wait(seconds=2)
    for count, interrupt in enumerate(interruptions, 1):
        script.require(len(script.runs) == count, "the job is running")
        interrupt(script, "a")
        script.start("a")
        script.wait(seconds=2)
    return script


def fail_the_journal_of_a_worker_with_a_peer() -> None:
    script = Script("a", "b", tasks=[ENDLESS], limits=Limits(crash_delay_ms=100))
    script.set_workers("a", 0)
    start_young_cluster(script, "a")
    script.enqueue("a", ENDLESS)
    interruptions: list[Callable[[Script, str], None]] = [fail_journal, Script.kill, Script.kill]
    for count, interrupt in enumerate(interruptions, 1):
        script.start("b")
        script.wait_until(lambda count=count: len(script.runs) == count)  # type: ignore[misc]
        ignore_interruptions(script, "b")
        interrupt(script, "b")
        script.wait(seconds=5)


def resume_a_worker_whose_job_was_cancelled() -> None:
    script = Script("a", "b", tasks=[QUICK], limits=Limits(backups=0))
    script.set_workers("a", 0)
    start_young_cluster(script, "a", "b")
    script.wait(seconds=0.5)  # a learns that b has a free slot.
    script.pause("b", seconds=15)
    job = script.enqueue("a", QUICK)
    script.wait(seconds=12)
    script.cancel("a", job)
    script.wait(seconds=5)


def check_holds(script: Script) -> None:
    """Raise a violation if a job is still held without a reason."""
    checker = script.simulation.cluster_checker
    assert checker is not None
    if violation := checker.hold_checker.find_held(script.simulation.live_nodes):
        raise violation


def return_after_a_bystander_has_retired() -> None:
    script = Script("a", "b", "c", tasks=[QUICK], workers=0)
    start_young_cluster(script, "a", "b", "c")
    script.stop("c")
    script.replace_journal("c")
    job = script.enqueue("a", QUICK)
    script.stop("a")
    script.stop("b")
    script.start("a")
    script.wait_until(lambda: is_held(script, "a", job))
    script.start("b")
    script.wait(seconds=8)
    check_holds(script)


def await_a_peer_that_has_lost_data(*, has_lost_id: bool) -> Script:
    """The peer has no copy of the job's shard, so only its node id can explain a hold."""
    script = Script("a", "b", "c", tasks=[ONCE], workers=0)
    script.form_cluster("b", "c", "a")
    backups = script.node("a").engine.status.shards.own.backups
    (peer,) = [name for name in "bc" if script.node(name).incarnation not in backups]
    job = script.enqueue("a", ONCE)
    script.kill("a", "b", "c")
    if has_lost_id:
        script.damage_journal(peer)
    else:  # as after a power cut
        script.simulation.disk_history.record_loss(peer, script.simulation.now_us)
    script.start("a")
    script.wait_until(lambda: is_held(script, "a", job))
    script.start("b")
    script.start("c")
    script.wait(seconds=8)
    check_holds(script)
    return script


def await_a_peer_that_is_gone(remove: Callable[[Script, str], None]) -> Script:
    """Without backups, only the shard of a peer has its answer for the primary."""
    script = Script("a", "b", "c", tasks=[ONCE], workers=0, limits=Limits(backups=0))
    script.form_cluster("b", "c", "a")
    script.enqueue("a", ONCE)
    script.wait(seconds=1)
    script.kill("a")
    script.wait(seconds=10)
    remove(script, "b")
    script.wait(seconds=10)
    script.start("a")
    script.wait(seconds=20)
    check_holds(script)
    return script


def return_with_a_cancelled_job(*, is_call_resent: bool) -> None:
    script = Script("a", "b", tasks=[QUICK], limits=SHORT_ID_TTL)
    script.form_cluster("a", "b")
    if is_call_resent:
        script.cut("a", "b", one_way=True)
    job = keyed_id("quick", "order-1")
    reply = script.send("b", Enqueue("quick", [(job, NO_PARAMS)], keyed=True, delay_ms=36_000_000))
    script.wait(seconds=0.3)  # The journal of a stores the job.
    script.kill("a")
    script.wait_until(reply)
    script.heal_network()
    script.wait_until_healthy()
    script.cancel("b", job)
    script.skip(hours=2)  # The result and the id expire.
    script.wait(seconds=2)
    script.start("a")
    script.wait(seconds=8)
    check_for_stale_state(script)
    script.require(is_held(script, "b", job) == is_call_resent, "only an unconfirmed copy is held")


def return_with_a_forgotten_workflow() -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        check_for_stale_state(return_with_finished_workflow(monkeypatch)[0])


def enqueue_child(script: Script, name: str, parent: JobId) -> JobId:
    child = keyed_id("quick", key := child_key("parent", bytes(8)))
    script.call(
        name, Enqueue("quick", [(child, encode({"generation": 0}, "params"))], keyed=True, key=key, parent=parent)
    )
    return child


def merge_a_child_into_an_owner_that_lacks_it(*, is_cancelled: bool) -> None:
    script = Script("a", "b", "c", tasks=[QUICK], workers=0, limits=Limits(backups=0))
    script.form_cluster("a", "b", "c")
    parent = script.enqueue("b", QUICK)
    child = enqueue_child(script, "a", parent)
    script.kill("a")
    script.wait_until(script.owners)
    if is_cancelled:
        script.call("b", TendChildren(ChildAction.CANCEL, [(child, parent)]))
    script.start("a")
    script.wait(seconds=15)
    script.set_workers("b", 1)
    script.finish()
    script.expect(script.has_succeeded(child) != is_cancelled, "P3: only a child that was not cancelled runs", child)


def cancel_a_child_behind_a_partition() -> None:
    """The child never meets the cancellation that the other side of a partition has stored."""
    script = Script("a", "b", tasks=[QUICK], workers=0, limits=Limits(backups=0))
    script.form_cluster("a", "b")
    script.cut("a", "b")
    script.wait_until(lambda: len(script.owners()) == 2)
    parent = script.enqueue("a", QUICK)
    child = enqueue_child(script, "a", parent)
    script.wait(seconds=1)
    script.call("b", TendChildren(ChildAction.CANCEL, [(child, parent)]))
    script.set_workers("a", 1)
    script.wait(seconds=1)
    assert script.simulation.cluster_checker is not None
    script.simulation.cluster_checker.loss_checker.check(script.simulation.live_nodes)


def use_a_full_disk(call_for: Callable[[JobId], Call]) -> None:
    script = Script("a", tasks=[QUICK], workers=0)
    script.start("a")
    job = script.enqueue("a", QUICK)
    script.disk("a").is_full = True
    script.send("a", Enqueue("quick", [(script.new_job("a"), NO_PARAMS)]))
    script.wait(seconds=2)
    script.send("a", call_for(job))
    script.wait(seconds=1)


def new_message(job: JobId) -> Call:
    return SendMail(job, [Letter(LetterKind.QUEUED, JobId(1), "item", value=encode(1, "message"))])


def old_message(job: JobId) -> Call:
    return Enqueue(MESSAGE_TASK, [(JobId(job + 99), NO_PARAMS)])


def reuse_a_custom_id_after_two_missed_deadlines(*, spares_backup: bool) -> Script:
    """Stop the owner and one more node at once, without journals, and enqueue a finished job's custom id again."""
    script = Script("b", "c", "a", tasks=[QUICK], limits=Limits(majority=True), journals=False, workers=0)
    script.form_cluster("b", "c", "a")
    has_backup = {name: script.node(name).incarnation in script.delayed_queue("b").backups for name in "ac"}
    second, survivor = sorted("ac", key=lambda name: has_backup[name] is spares_backup)
    script.set_workers(survivor, 1)
    script.call("a", call := Enqueue("quick", [(keyed_id("quick", "order-1"), NO_PARAMS)], keyed=True))
    script.wait(seconds=1)
    for name in ("b", second):
        script.stop(name, within_s=0)
        script.require(not script.owners(), "the backup still waits for the lease of the owner")
        script.start(name)
        script.wait(seconds=0.5)
    script.wait_until_healthy()
    script.call("a", call)
    script.wait(seconds=1)
    return script


def erase_with_a_corrupted_clock(*, error_ms: int = 0, flips_node_id: bool = False) -> list[bool]:
    """Read the clock between two jobs, and then erase their tag. Return for each job whether it has run."""
    script, tags = Script("a", tasks=[QUICK]), (("user", "7"),)
    script.form_cluster("a")
    jobs = [script.new_job("a"), script.new_job("a")]
    first, second = [Enqueue("quick", [(job, NO_PARAMS)], delay_ms=9_000, carried=tag_headers(tags)) for job in jobs]
    script.call("a", first)
    script.wait(seconds=4)
    state = script.call("a", EraseJobs())
    assert isinstance(state, ErasureState)
    ((node, wall_ms),) = state.clocks
    clock = NodeId(bytes(16)) if flips_node_id else node, wall_ms + error_ms
    script.wait(seconds=4)
    script.call("a", second)
    script.call("a", EraseJobs([key_of_tags(tags)], state.wall_ms + 1, clocks=[clock]))
    script.wait(seconds=10)
    script.finish()
    return [script.has_succeeded(job) for job in jobs]


def run_steps_with_options_of_their_own() -> None:
    script = Script("a", tasks=[QUICK, SimTask(FLOW)])
    script.start("a")
    steps = [step(1, task="quick"), replace(step(2, 1, task="quick"), priority=5, carried=(("trace", "2"),))]
    flow = script.new_job("a")
    script.call("a", Enqueue(FLOW.name, [(flow, NO_PARAMS)], priority=-32, carried=(("trace", "1"),), steps=steps))
    script.wait_until(lambda: len(script.runs) == 2)


def deploy_while_the_next_run_is_awaited(*specs: TaskSpec) -> Answer | None:
    """Wait for the next run of `HOURLY`, and deploy `specs`. Return the reply, if there is one."""
    script = Script("a", tasks=[HOURLY, QUICK], journals=False)
    script.start("a")
    script.wait(seconds=1)
    listed = script.call("a", ListJobs("hourly"))
    assert isinstance(listed, JobList)
    reply = script.send("a", AwaitResult(listed.jobs[0].job))
    script.deploy("a", specs)
    script.wait(seconds=0.001)
    return reply()


def restart_a_killed_witness(*, has_primary_returned: bool) -> Script:
    """Kill "b" while it has a job only as a witness, let "a" finish that job and stop, and then restart "b"."""
    script = Script("a", "b", tasks=[QUICK], workers=0)
    for name in "ab":
        script.disk(name).level = "auto"
    script.form_cluster("a", "b")
    script.cancel("a", script.enqueue("a", QUICK))  # A witness needs a replica with an entry.
    script.wait(seconds=1)
    script.block_loop("a", seconds=1)  # The log entry must not reach the witness.
    job = script.new_job("a")
    script.send("a", Enqueue("quick", [(job, NO_PARAMS)]))
    script.wait_until(lambda: job in witnessed_jobs(script.node("b")))
    script.kill("b")
    script.wait(seconds=20)  # A recent death would be an exemption by itself.
    script.set_workers("a", 1)
    script.wait_until(lambda: script.has_succeeded(job))
    script.wait(seconds=1)
    script.stop("a")
    script.skip(hours=1)  # The id of the job expires.
    if has_primary_returned:
        script.start("a")
        script.wait(seconds=10)
    script.set_workers("b", 1)
    script.start("b")
    script.wait(seconds=15)
    return script


# --- bugs -------------------------------------------------------------------------------------------------------------


def newest_first(original: Any, queue: JobQueue, job: JobId) -> tuple[int, ...]:
    return tuple(-part for part in original(queue, job))


def drop_step_priorities(put: Any, admission: Admission, log: ShardLog, call: Enqueue, *arguments: Any) -> Any:
    return put(admission, log, replace(call, steps=[replace(it, priority=None) for it in call.steps]), *arguments)


def refuse_upcoming(original: Any, waiters: Waiters, is_upcoming: Any) -> Any:
    for job in waiters.upcoming:
        waiters.handle_moved(job)
    return original(waiters, is_upcoming)


def merge_witnessed_jobs_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each witnessed job an unknown origin, and merge its replica although the primary includes it."""

    def absorb(original: Any, replica: Replica, records: list[Put]) -> None:
        original(replica, [replace(record, log_id=record.log_id + 1) for record in records])

    wrap(Replica, "absorb", absorb)(monkeypatch)
    wrap(CopyInfo, "includes", lambda original, copy, queried: False)(monkeypatch)


def repeat_old_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start all earlier runs again with each call."""
    runs: list[Run] = []

    def record(original: Any, engine: Engine, *arguments: Any, **options: Any) -> list[Effect]:
        effects: list[Effect] = original(engine, *arguments, **options)
        runs.extend(run for effect in effects if isinstance(effect, Start) for run in effect.runs)
        return effects

    def repeat(original: Any, engine: Engine, *arguments: Any, **options: Any) -> list[Effect]:
        again = [Start([replace(run, attempt=run.attempt + 1)]) for run in runs]
        return [*again, *record(original, engine, *arguments, **options)]

    wrap(DiskPort, "handle_persisted", record)(monkeypatch)
    wrap(Rounds, "process_pending", record)(monkeypatch)
    wrap(Engine, "call", repeat)(monkeypatch)


def keep_old_arguments(original: Any, log: ShardLog, entry: Entry) -> None:
    if isinstance(entry, Replaced):
        entry = replace(entry, params=encode({"n": 0, "text": "key"}, "params"))
    original(log, entry)


def deny_every_job(original: Any, engine: Engine, ref: int, call: Call, now_ms: int, **options: Any) -> Any:
    if isinstance(call, FindJob):
        return [Reply(ref, Refused(Refusal.UNKNOWN_JOB, "c"))]
    return original(engine, ref, call, now_ms, **options)


def count_stops_as_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    requeue = workers.requeue_jobs_of
    monkeypatch.setattr(
        workers, "requeue_jobs_of", lambda *arguments, **_: requeue(*arguments, final_state=MemberState.DEAD)
    )


def poison_after_two_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "POISON_DEATHS", 2)
    monkeypatch.setattr(workers, "is_suspect", lambda record: True)


def ignore_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Readiness, "why_not_start", None)


def hide_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start jobs after a stall, and emit no event that shows the stall."""
    ignore_stalls(monkeypatch)
    wrap(EffectBuffer, "emit", lambda emit, buffer, event: isinstance(event, ProcessPaused) or emit(buffer, event))(
        monkeypatch
    )


def never_release(original: Any, log: ShardLog, entry: Entry) -> None:
    if not isinstance(entry, HoldEnded):
        original(log, entry)


def hold_confirmed_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Overlook that the successor has had a job, both at a restart and in the merge."""
    monkeypatch.setattr(hold_rules, "covers", lambda known, origin: False)
    monkeypatch.setattr(lineage, "covers", lambda known, origin: False)


def forget_to_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hold no job. Workflows do not advance past a failed step, so that no second run reveals the bug."""
    wrap(Hold, "_held", lambda original, hold, record: record)(monkeypatch)
    wrap(
        WorkflowRunner,
        "_advance",
        lambda advance, runner, log, graph, now_ms: graph.dead or advance(runner, log, graph, now_ms),
    )(monkeypatch)


def drop_children(original: Any, log: ShardLog, entry: Entry) -> None:
    if not (isinstance(entry, Put) and is_child_key(entry.header.key)):
        original(log, entry)


def merge_no_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the jobs of the source, and claim its log nevertheless."""
    wrap(_ChunkMerge, "_new_part", lambda original, merge, finished: Chunk())(monkeypatch)
    wrap(ShardMerge, "_exclude_skipped", lambda original, merge, chunk: None)(monkeypatch)


def ignore_disk_for_messages(check: Any, admission: Admission, count: int, *arguments: Any) -> Refused | None:
    return check(admission, count, *arguments) if count else None


@dataclass(frozen=True, slots=True)
class HiddenBug:
    """A bug, a script that triggers it, and the start of the violation that a checker must report."""

    patch: Patch
    script: Callable[[], object]
    violation: str


BUGS = {
    "a message is accepted on a full disk": HiddenBug(
        wrap(Admission, "check_capacity", ignore_disk_for_messages),
        partial(use_a_full_disk, new_message),
        "P7: a accepted a message while its disk is full",
    ),
    "a message job of zhero 0.5.0 is accepted on a full disk": HiddenBug(
        wrap(Admission, "check_capacity", ignore_disk_for_messages),
        partial(use_a_full_disk, old_message),
        "P7: a accepted a job while its disk is full",
    ),
    "a merge drops a child that was not cancelled": HiddenBug(
        merge_no_jobs,
        partial(merge_a_child_into_an_owner_that_lacks_it, is_cancelled=False),
        "P1: shard delayed of . treats an unfinished job as finished",
    ),
    "a child is lost without having met its cancellation": HiddenBug(
        wrap(ShardLog, "append", drop_children),
        cancel_a_child_behind_a_partition,
        "P1: a job accepted by a is lost",
    ),
    "in_order runs the newest job first": HiddenBug(
        wrap(JobQueue, "age_of", newest_first), queue_jobs_in_order, "P2: a job with `in_order` has overtaken"
    ),
    "a new owner does not count running jobs": HiddenBug(
        wrap(Limiter, "_count_started", lambda original, limiter, job: None),
        stop_the_owner_during_a_limited_run,
        "P3: the limit limited",
    ),
    "a custom id is not remembered": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        submit_a_custom_id_twice,
        "P2: a job started again after it finished",
    ),
    "the id of a failed job is forgotten before it expires": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        submit_the_id_of_a_discarded_job,
        "P2: a job started again after it finished",
    ),
    "a resent call ignores a stored result": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        partial(resend_a_finished_job, later_jobs_count=0),
        "P2: a job started again after it finished",
    ),
    "the id of a workflow with an at-most-once step is evicted with its result": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        resend_a_workflow_whose_result_was_evicted,
        "P2: a job started again after it finished",
    ),
    "a custom id is evicted with its result": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        partial(resend_a_finished_job, later_jobs_count=3, keyed=True),
        "P2: a job started again after it finished",
    ),
    "a job runs again when its id has expired": HiddenBug(
        repeat_old_runs, let_the_id_of_an_at_most_once_job_expire, "P2: a job started again after it finished"
    ),
    "a custom id is forgotten although a backup has outlived two missed deadlines": HiddenBug(
        wrap(Admission, "known_ids", lambda original, admission, jobs: []),
        partial(reuse_a_custom_id_after_two_missed_deadlines, spares_backup=True),
        "P2: a job started again after it finished",
    ),
    "a witnessed job runs again although its primary has returned": HiddenBug(
        merge_witnessed_jobs_as_new,
        partial(restart_a_killed_witness, has_primary_returned=True),
        "P2: a job started again after it finished",
    ),
    "an erasure with a corrupted clock takes later jobs too": HiddenBug(
        wrap(
            Erasures,
            "version_of",
            lambda original, erasures, job, carried, at_ms: original(erasures, job, carried[:1], 0),
        ),
        partial(erase_with_a_corrupted_clock, error_ms=128),
        "P1: a job was erased, but no erasure has named it",
    ),
    "a step loses its priority": HiddenBug(
        wrap(Admission, "_put_new", drop_step_priorities),
        run_steps_with_options_of_their_own,
        "P3: a job's priority 5 was changed to 0",
    ),
    "a deploy that keeps a periodic task reports its next run as unknown": HiddenBug(
        wrap(Waiters, "take_stranded", refuse_upcoming),
        partial(deploy_while_the_next_run_is_awaited, HOURLY.spec),
        "P7: a call that waits for a future periodic job got the wrong reply",
    ),
    "a replacement keeps the old arguments": HiddenBug(
        wrap(ShardLog, "append", keep_old_arguments),
        replace_arguments_while_a_bystander_is_paused,
        "P9: a job started with arguments that were replaced",
    ),
    "a lookup denies an existing job": HiddenBug(
        wrap(Engine, "call", deny_every_job), find_a_job_after_a_bystander_has_died, "P7: b reported an accepted"
    ),
    "a graceful stop counts as a death": HiddenBug(
        count_stops_as_deaths, stop_three_workers_of_one_job, "P1: a job was poisoned"
    ),
    "a stop with a failed journal counts as a death although a peer saw it": HiddenBug(
        count_stops_as_deaths, fail_the_journal_of_a_worker_with_a_peer, "P1: a job was poisoned"
    ),
    "a graceful stop, a failed journal and a kill poison a job": HiddenBug(
        poison_after_two_deaths,
        partial(interrupt_the_only_node, Script.stop, fail_journal, Script.kill),
        "P1: a job was poisoned",
    ),
    "an unconfirmed worker starts its assignments": HiddenBug(
        ignore_stalls, resume_a_worker_whose_job_was_cancelled, "P2: b started a job before peers confirmed"
    ),
    "a worker takes itself for confirmed": HiddenBug(
        hide_stalls, resume_a_worker_whose_job_was_cancelled, "P2: b started a job although it was declared dead"
    ),
    "a hold never ends": HiddenBug(
        wrap(ShardLog, "append", never_release), return_after_a_bystander_has_retired, "P6: a job is held"
    ),
    "a hold outlasts the return of a peer that has lost data but kept its id": HiddenBug(
        wrap(ShardLog, "append", never_release),
        partial(await_a_peer_that_has_lost_data, has_lost_id=False),
        "P6: a job is held",
    ),
    "the old copy of a resent call is not held": HiddenBug(
        forget_to_hold, partial(return_with_a_cancelled_job, is_call_resent=True), "P9: b still has the state"
    ),
    "a cancelled job returns as held although its log is known": HiddenBug(
        hold_confirmed_jobs, partial(return_with_a_cancelled_job, is_call_resent=False), "P9: b still has the state"
    ),
    "a forgotten workflow returns without a held step": HiddenBug(
        forget_to_hold, return_with_a_forgotten_workflow, "P9: b still has the state"
    ),
}


@pytest.mark.parametrize("name", variants(BUGS, in_ci=["a message is accepted on a full disk"]))
def test_checker_reports_the_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    BUGS[name].patch(monkeypatch)
    with pytest.raises(InvariantViolation, match=f"^{BUGS[name].violation}"):
        BUGS[name].script()


@pytest.mark.release
@pytest.mark.parametrize("name", BUGS)
def test_script_passes_without_the_bug(name: str) -> None:
    BUGS[name].script()


def test_merge_may_drop_a_child_that_the_owner_has_cancelled_without_having_it() -> None:
    merge_a_child_into_an_owner_that_lacks_it(is_cancelled=True)


def test_job_that_is_enqueued_again_after_its_id_has_expired_is_a_counted_exemption() -> None:
    task = replace(QUICK, spec=replace(QUICK.spec, result_ttl_ms=0))
    script = Script("a", tasks=[task], limits=SHORT_ID_TTL)
    script.start("a")
    job = enqueue_with_custom_id(script)
    script.skip(hours=1)
    script.wait(seconds=1)
    enqueue_with_custom_id(script)
    assert len(script.runs_of(job)) == 2
    used = "P2: a job started again after it finished (it was enqueued again after its id had expired)"
    assert (used, 1) in exemptions_in(script.simulation.coverage)


def test_custom_id_may_be_used_again_after_every_copy_of_its_shard_was_destroyed() -> None:
    script = reuse_a_custom_id_after_two_missed_deadlines(spares_backup=False)
    assert any("every copy of its shard" in name for name, _ in exemptions_in(script.simulation.coverage))
    assert len(script.runs) == 2


def test_witnessed_job_may_run_again_while_the_journal_of_its_primary_is_absent() -> None:
    script = restart_a_killed_witness(has_primary_returned=False)
    assert any("newer state in its journal" in name for name, _ in exemptions_in(script.simulation.coverage))


@pytest.mark.parametrize(
    ("error_ms", "have_run"), [(-8_192, [True, True]), (128, [False, True]), (8_192, [False, False])]
)
def test_erasure_applies_up_to_the_moment_that_its_call_names(error_ms: int, have_run: list[bool]) -> None:
    assert erase_with_a_corrupted_clock(error_ms=error_ms) == have_run


def test_erasure_that_names_no_member_erases_nothing() -> None:
    assert erase_with_a_corrupted_clock(flips_node_id=True) == [True, True]


@pytest.mark.parametrize("specs", [[QUICK.spec], [TaskSpec("hourly")]], ids=["removed", "no longer periodic"])
def test_next_run_of_a_task_that_has_lost_its_schedule_is_unknown(specs: list[TaskSpec]) -> None:
    reply = deploy_while_the_next_run_is_awaited(*specs)
    assert isinstance(reply, Refused)
    assert reply.reason is Refusal.UNKNOWN_JOB


def test_resent_call_may_repeat_a_generated_id_whose_result_was_evicted() -> None:
    script = resend_a_finished_job(later_jobs_count=3)
    assert len(script.runs_of(script.runs[0].run.job)) == 2


def test_id_of_a_failed_job_may_be_used_again_after_it_has_expired() -> None:
    assert len(submit_the_id_of_a_discarded_job(after_s=120).runs) == 2


def test_failed_journal_of_the_only_node_counts_as_a_death() -> None:
    script = interrupt_the_only_node(fail_journal, Script.kill, Script.kill)
    assert any("three of its workers died" in name for name, _ in exemptions_in(script.simulation.coverage))


@pytest.mark.release
def test_job_may_stay_held_for_a_peer_that_has_lost_its_id() -> None:
    script = await_a_peer_that_has_lost_data(has_lost_id=True)
    assert any("former peer that it awaits" in name for name, _ in exemptions_in(script.simulation.coverage))


@pytest.mark.release
def test_job_may_stay_held_for_a_killed_peer_that_never_returns() -> None:
    script = await_a_peer_that_is_gone(Script.kill)
    assert any("killed and never returned" in name for name, _ in exemptions_in(script.simulation.coverage))


def test_job_may_stay_held_for_a_primary_whose_node_id_was_taken() -> None:
    script = Script("a", "b", "twin", tasks=[ONCE], journals=False, workers=0)
    script.form_cluster("b", "a")
    job, primary, simulation = script.enqueue("a", ONCE), script.node("a"), script.simulation
    script.cut("a", "b")
    script.cut("a", "twin")
    script.wait_until(lambda: is_held(script, "b", job))
    simulation.addresses[-1].node_id = primary.incarnation.node
    script.start("twin")
    script.wait(seconds=10)
    script.heal_network()
    script.wait_until(lambda: primary.has_exited)
    script.require(is_held(script, "b", job), "the primary has exited without a handoff")
    assert simulation.cluster_checker is not None
    assert simulation.cluster_checker.hold_checker.find_held(simulation.live_nodes) is None
