"""Random orders of stops and starts of nodes with separate journals, with long gaps in which a node works alone.

Graceful stops and blocked loops are not faults, so these scenarios allow no exemption: each job finishes once unless
its cancellation was confirmed, and no job needs an operator once all nodes are back. With kills a job may run again,
but an at-most-once job may not. Such a job may be lost after a kill, or if a shutdown deadline has interrupted its run.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from tests.support.seeds import variants
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, ActionResult, CancelJob, Enqueue, Leave, Refusal, Refused
from zhero._model.schema.values import Disposition, TaskSpec

TASKS = [
    SimTask(TaskSpec("quick", result_ttl_ms=0), run_ms=(10, 10)),
    SimTask(TaskSpec("slow"), run_ms=(2_000, 2_000)),
    SimTask(TaskSpec("once", once=True), run_ms=(500, 500)),
    FailsOnce(TaskSpec("retried"), run_ms=(100, 100)),
]
BRIEF_TASKS = [
    SimTask(TaskSpec("brief"), run_ms=(10, 100)),
    SimTask(TaskSpec("brief_once", once=True), run_ms=(10, 100)),
    SimTask(TaskSpec("failing"), run_ms=(10, 100), ends=(("discard", 1),)),
]
FINAL = (Disposition.DONE, Disposition.DEAD)


class RandomOrder:
    def __init__(self, seed, kills=0):
        self.rng = Random(seed)
        self.names = self.rng.choice(("ab", "abc", "abc", "abcd"))
        limits = Limits(backups=self.rng.choice((1, 1, 2)))
        self.script = Script(*self.names, tasks=[*TASKS, *BRIEF_TASKS], limits=limits, seed=seed)
        self.kills, self.has_faults = kills, False
        self.jobs, self.cancellations = {}, []

    @property
    def running(self):
        return [node.address for node in self.script.simulation.live_nodes]

    def some(self, names):
        return self.rng.sample(names, min(len(names), self.rng.choice((1, 1, 2, 4))))

    def start(self):
        for name in self.some([name for name in self.names if name not in self.running]):
            self.script.start(name)
            self.script.wait(seconds=self.rng.choice((0, 0.02, 1)))

    def stop(self, names=None):
        nodes = [self.script.node(name) for name in names or self.some(self.running)]
        if self.rng.random() < 0.3:
            self.script.block_loop(self.rng.choice(self.running), seconds=self.rng.choice((0.3, 2, 6)))
        for node in nodes:
            if self.kills and self.rng.random() < 0.4:
                self.kills, self.has_faults = self.kills - 1, True
                self.script.kill(node.address)
            else:
                self.script.send(node.address, Leave(self.rng.choice((10_000, 10_000, 3_000, 0))))
            self.script.wait(seconds=self.rng.choice((0, 0.005, 0.02, 0.5)))
        self.script.wait_until(lambda: all(node.has_exited for node in nodes))

    def enqueue(self, delays_s=(0, 0, 3, 10, 30), count=3):
        name = self.rng.choice(self.running)
        self.script.wait_until(lambda: self.script.node(name).engine.status.is_stable)
        for delay_s in self.rng.choices(delays_s, k=count):
            task, job = self.rng.choice(TASKS), self.script.new_job(name)
            if self.script.call(name, Enqueue(task.spec.name, [(job, NO_PARAMS)], delay_ms=delay_s * 1000)) == Accepted(
                [job]
            ):
                self.jobs[job] = task
            else:
                self.script.require(self.has_faults, "the job is accepted")

    def cancel(self):
        for job in self.some([job for job in self.jobs if not self.script.runs_of(job)]):
            self.cancellations.append((job, self.script.send(self.rng.choice(self.running), CancelJob(job))))

    def in_any_order(self):
        for _ in range(12):
            steps = (self.start, self.stop, self.stop, self.enqueue, self.cancel) if self.running else (self.start,)
            self.rng.choice(steps)()
            self.script.wait(seconds=self.rng.choice((0, 0.1, 2, 12 if len(self.running) < 3 else 1)))

    def each_alone(self):
        """Stop all nodes together, and then let each of them work alone."""
        self.script.wait(seconds=self.rng.choice((0, 0.5)))
        self.enqueue()
        self.stop(self.rng.sample(self.names, len(self.names)))
        self.work_alone()

    def work_alone(self):
        for name in self.rng.sample(self.names, len(self.names)):
            self.script.start(name)
            self.script.wait(seconds=20)
            self.script.stop(name)

    def in_a_cascade(self):
        """Stop each node while the shards of the previous one are moving, and then let each of them work alone."""
        script, rng = self.script, self.rng
        script.wait(seconds=rng.choice((0, 0.5)))
        self.enqueue(delays_s=(0, 0, 0, 10), count=6)
        self.stop_in_a_cascade(min(self.kills, rng.choice((1, 1, 2))))
        self.work_alone()

    def in_waves(self):
        """Let groups of nodes return, and stop them again while they merge their journals or just afterwards."""
        script, rng = self.script, self.rng
        self.enqueue(delays_s=(0, 0, 10, 30), count=6)
        for _ in range(3):
            self.stop_in_a_cascade(min(self.kills, rng.choice((0, 1))))
            for name in rng.sample(self.names, rng.randint(1, len(self.names))):
                script.start(name)
                script.wait(seconds=rng.choice((0, 0, 0.7, 11)))
            script.wait(seconds=rng.choice((0.02, 0.04, 0.62, 0.65, 5.02, 10.02, 14)))

    def with_a_new_limit(self):
        """Deploy a limit to some nodes, so that they transfer jobs which other nodes run from their older copies."""
        script, rng = self.script, self.rng
        limited = [replace(task.spec, limits=(LimitSpec("all()", 1),)) for task in (*TASKS, *BRIEF_TASKS)]
        for name in self.names:
            script.set_workers(name, 0)
        self.enqueue(delays_s=(0,), count=6)
        for _ in range(3):
            for name in self.some(self.names):
                script.deploy(name, limited)
            script.wait(seconds=rng.choice((0, 0.006, 0.012, 0.02, 1)))
            self.stop()
            script.wait(seconds=rng.choice((0, 2)))
            if self.running:
                self.stop(self.running)
            for name in self.some(self.names):
                script.set_workers(name, rng.choice((0, 1)))
                script.start(name)
            script.wait(seconds=rng.choice((0.7, 12, 20)))
        for name in self.names:
            script.set_workers(name, 1)

    def stop_in_a_cascade(self, kills):
        script, rng = self.script, self.rng
        nodes = [script.node(name) for name in rng.sample(self.running, len(self.running))]
        killed = rng.sample(nodes, kills)
        self.kills, self.has_faults = self.kills - kills, self.has_faults or bool(kills)
        for node in nodes:
            if node in killed:
                script.kill(node.address)
            else:
                if rng.random() < 0.2:
                    script.block_loop(node.address, seconds=rng.choice((0.3, 2, 6)))
                script.send(node.address, Leave(rng.choice((0, 500, 1_200, 3_000))))
            script.wait(seconds=rng.choice((0, 0.006, 0.012, 0.02, 1.1)))
        script.wait_until(lambda: all(node.has_exited for node in nodes))

    def in_relays(self):
        """Replace the members one by one while jobs become due, and then let the earliest ones return first."""
        script, rng = self.script, self.rng
        for name in rng.sample(self.names, len(self.names) - 2):
            script.stop(name)
        self.enqueue(delays_s=(15, 30), count=6)
        stopped = []
        while self.running:
            node = script.node(rng.choice(self.running) if rng.random() < 0.3 else self.running[0])
            stopped.append(node.address)
            if len(self.running) > 1 and not self.kills and rng.random() < 0.6:  # Leave the handoff unconfirmed.
                script.block_loop(self.running[1], seconds=3)
                script.send(node.address, Leave(0))
                script.wait_until(lambda node=node: node.has_exited)
            else:
                self.stop([node.address])
            script.wait(seconds=rng.choice((0, 4, 8)))
            for name in self.names if self.running else ():
                if name not in stopped and name not in self.running and rng.random() < 0.8:
                    script.start(name)
            script.wait(seconds=rng.choice((0.1, 3, 12)))
        for name in rng.sample(stopped[:2], 2) + stopped[2:-1]:
            script.start(name)
            script.wait(seconds=rng.choice((0, 12, 20)))

    def in_a_hurry(self):
        """Stop all nodes with short deadlines while jobs start and end, so that handoffs remain unfinished."""
        script, rng = self.script, self.rng
        for name in rng.choices(self.names, k=3):
            for task in rng.choices(BRIEF_TASKS, k=3):
                self.jobs[job := script.new_job(name)] = task
                script.send(name, Enqueue(task.spec.name, [(job, NO_PARAMS)]))
        script.wait(seconds=rng.uniform(0.02, 0.2))
        if rng.random() < 0.5:
            script.block_loop(rng.choice(self.names), seconds=rng.choice((0.3, 2, 3)))
        nodes = [script.node(name) for name in rng.sample(self.names, len(self.names))]
        for node in nodes:
            script.send(node.address, Leave(rng.choice((0, 0, 50, 500))))
            script.wait(seconds=rng.choice((0, 0.005, 0.02)))
        script.wait_until(lambda: all(node.has_exited for node in nodes))
        for name in rng.sample(self.names, len(self.names)):
            script.start(name)
            script.wait(seconds=rng.choice((0, 0, 7)))

    def run(self, order):
        script = self.script
        for name in self.names:
            script.start(name)
        self.enqueue()
        order(self)
        for name in sorted({*self.names} - {*self.running}):
            script.start(name)
        script.wait(seconds=1)
        script.finish()
        for job, task in self.jobs.items():
            self.check(job, task)

    def check(self, job, task):
        script, runs = self.script, self.script.runs_of(job)
        answers = [answer() for cancelled, answer in self.cancellations if cancelled == job]
        finished = [run for run in runs if run.report and run.report.disposition in FINAL]
        is_cancelled = ActionResult(True) in answers
        not_reached = Refused(Refusal.NOT_PRIMARY, f"{job:032x}")  # Like no reply, it leaves the outcome unknown.
        may_be_cancelled = is_cancelled or None in answers or not_reached in answers
        # A shutdown deadline interrupts a run, and an at-most-once job is then lost.
        may_be_lost = task.spec.once and (self.has_faults or bool(runs))
        script.expect(finished or may_be_cancelled or may_be_lost, "P1: an accepted job never ran", job)
        script.expect(len(runs) <= 1 or not task.spec.once, "P2: an at-most-once job started twice", job)
        if not self.has_faults:
            script.expect(len(finished) <= 1, "P2: a job ran twice", job)
            script.expect(not (is_cancelled and finished), "P3: a cancelled job ran", job)


ORDERS = [
    RandomOrder.in_any_order,
    RandomOrder.each_alone,
    RandomOrder.in_relays,
    RandomOrder.in_a_cascade,
    RandomOrder.in_waves,
    RandomOrder.with_a_new_limit,
]


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("kills", variants([0, 2], in_ci=[2]))
@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 100)]])
def test_stops_and_starts_in_any_order_run_each_job(seed, kills, order):
    RandomOrder(seed, kills).run(order)


@pytest.mark.parametrize("seed", [0, *[pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 200)]])
def test_stops_with_short_deadlines_run_each_job_once(seed):
    RandomOrder(seed).run(RandomOrder.in_a_hurry)


FOUND = {
    "a primary leaves before its leaving successor confirms": (22054, 2, RandomOrder.in_any_order),
    "a successor leaves before it confirms": (144, 0, RandomOrder.each_alone),
    "a backup outlasts the successor but not the primary": (47, 0, RandomOrder.each_alone),
    "a result arrives during a handoff that never ends": (425, 0, RandomOrder.each_alone),
    "a blocked worker accepts the shard and then answers a takeover": (22137, 2, RandomOrder.in_any_order),
    "a killed backup returns alone after the last two nodes have left together": (3117, 2, RandomOrder.in_any_order),
    "a shard moves on from a frozen replica to a node that leaves first": (3347, 2, RandomOrder.each_alone),
    "a worker reports a job that its restarted primary holds": (3397, 2, RandomOrder.in_any_order),
    "an outdated primary returns to a node with an outdated replica": (20372, 0, RandomOrder.in_a_hurry),
    "an older primary hands its copy to a newer one that holds its jobs": (226, 0, RandomOrder.in_relays),
    "a primary has an early replica of the log that continued its shard": (144, 0, RandomOrder.in_relays),
    "a backup leaves during a takeover, before the worker that has a result": (30070, 0, RandomOrder.each_alone),
    "a successor has returned a job that an older journal shows as assigned to it": (31128, 0, RandomOrder.in_a_hurry),
    "two nodes that work alone each schedule the retry of one attempt": (50145, 2, RandomOrder.in_any_order),
    "a backup leaves in a takeover, with the final report of the primary": (51870, 0, RandomOrder.each_alone),
    "a backup learns later than its leaving primary that the last worker has died": (51619, 2, RandomOrder.each_alone),
    "a successor dies after it has replicated a part of a merge": (51943, 2, RandomOrder.each_alone),
    "a primary resumes while its worker reports to the dead successor": (52195, 2, RandomOrder.each_alone),
    "a primary leaves before its gate has found the copy of its dead successor": (5111, 2, RandomOrder.in_a_cascade),
    "a successor dies before it has journaled a merge that it has replicated": (31, 2, RandomOrder.in_a_cascade),
    "a worker has reported a job to a copy for which the gate waits": (105, 2, RandomOrder.in_waves),
    "a primary and its worker leave at the same moment": (219, 2, RandomOrder.in_waves),
    "two leaving nodes continue the shard of a dead successor": (1309, 2, RandomOrder.in_a_cascade),
    "a blocked worker must leave at once, and has not read an assignment": (70396, 0, RandomOrder.in_a_hurry),
    "a restarted worker takes over a held job that it has finished": (70354, 0, RandomOrder.in_waves),
    "a backup leaves in a takeover, before a blocked member has read an offer": (80008, 0, RandomOrder.in_a_cascade),
    "an outdated replica holds a job that the delayed shard has received": (4, 0, RandomOrder.with_a_new_limit),
    "the owner stops before it has confirmed a transfer": (252, 0, RandomOrder.with_a_new_limit),
    "all nodes begin to stop during a transfer": (988, 0, RandomOrder.with_a_new_limit),
    "an old journal shows a returned at-most-once job as assigned": (694, 0, RandomOrder.with_a_new_limit),
    "an older copy finishes a job that has become a suspect": (80179, 2, RandomOrder.in_a_cascade),
    "two copies transfer a suspect that a third one finishes": (80183, 2, RandomOrder.in_a_cascade),
    "a merge finishes a job whose repeated run has a permit": (1742, 2, RandomOrder.with_a_new_limit),
    "a run fails during a handoff that never ends": (19, 0, RandomOrder.in_a_hurry),
    "a worker reports and leaves during such a handoff": (22, 0, RandomOrder.in_a_hurry),
    "a blocked worker finishes after every primary has left": (51, 0, RandomOrder.in_a_hurry),
    "a blocked worker refuses an at-most-once job after its primary has left": (56, 0, RandomOrder.in_a_hurry),
}
ONE_OF_EACH_KIND = {(kills, order): name for name, (_, kills, order) in FOUND.items()}.values()


@pytest.mark.release
@pytest.mark.parametrize("name", variants(FOUND, in_ci=ONE_OF_EACH_KIND))
def test_order_that_once_repeated_a_job(name):
    seed, kills, order = FOUND[name]
    RandomOrder(seed, kills).run(order)
