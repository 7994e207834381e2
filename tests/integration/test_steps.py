"""Durable steps on three node processes, through kills, deploys and restarts, and in Django tasks."""

import os
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import zhero
from tests.support import steps_app
from tests.support.django_project import IMPORT_TASK, project, run
from tests.support.waiting import until

__all__ = ["project"]

pytestmark = pytest.mark.anyio

BRANCHES = {"on_loop": "ab", "in_thread": "a", "in_child": "a"}


class Nodes:
    """The node processes of `steps_app`, which share a data directory."""

    def __init__(self, folder):
        self.log = folder / "steps.log"
        self.log.touch()
        shutil.copy(steps_app.__file__, folder / "app.py")
        (folder / "pyproject.toml").touch()
        self.processes = {}
        self._folder = folder
        self._count = 0

    def start(self, version=1):
        self._count += 1
        name = f"node-{self._count}"
        variables = {"STEPS_LOG": self.log, "STEPS_VERSION": version, "ZHERO_NAME": name, "ZHERO_CLUSTER": "steps"}
        variables["ZHERO_DATA_DIR"] = "auto"
        environment = os.environ | {key: str(value) for key, value in variables.items()}
        self.processes[name] = subprocess.Popen([sys.executable, "app.py"], env=environment, cwd=self._folder)

    async def stop(self, names, *, kills):
        processes = [self.processes.pop(name) for name in names]
        for process in processes:
            process.kill() if kills else process.terminate()
        await until(lambda: all(process.poll() is not None for process in processes), "the nodes have not exited")

    async def ask(self, operation):
        """Call the cluster through a new client, as soon as all nodes are members."""

        async def attempt():
            try:
                async with zhero.Client(cluster="steps") as client:
                    if {member.name for member in (await client.status()).members} == self.processes.keys():
                        return [await operation(client)]
            except zhero.NotReached:
                return None

        return (await until(attempt, "the nodes have not formed a cluster"))[0]

    def lines(self):
        return [line.split() for line in self.log.read_text().splitlines()]


async def kill_worker(nodes, owner):
    busiest = Counter(line[3] for line in nodes.lines() if line[3] != owner and line[3] in nodes.processes)
    await nodes.stop([max(nodes.processes.keys() - {owner}, key=busiest.__getitem__)], kills=True)
    nodes.start()


async def kill_owner(nodes, owner):
    await nodes.stop([owner], kills=True)
    nodes.start()


async def deploy(nodes, owner):
    for name in [*nodes.processes]:
        await nodes.stop([name], kills=False)
        nodes.start(version=2)
        await nodes.ask(zhero.Client.status)


async def restart_all(nodes, owner, kills=False):
    await nodes.stop([*nodes.processes], kills=kills)
    for _ in range(3):
        nodes.start()


async def kill_all(nodes, owner):
    await restart_all(nodes, owner, kills=True)


async def owner_of(client):
    return next(member.name for member in (await client.status()).members if member.owner)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        kill_owner,
        *[pytest.param(item, marks=pytest.mark.release) for item in (deploy, kill_worker, restart_all, kill_all)],
    ],
)
async def test_jobs_survive_a_fault_during_their_steps_and_during_their_waits(fault, tmp_path: Path):
    nodes, jobs = Nodes(tmp_path), {f"{task}-{number}": task for task in BRANCHES for number in range(2)}

    async def enqueue(client):
        for job, task in jobs.items():
            await client.enqueue(task, id=job)

    async def are_waiting(client):
        views = [await client.job(job) for job in jobs]
        return all(view.state == "delayed" and "approval" in f"{view.reason} {view.error}" for view in views)

    async def send(client, first):
        for job in [*jobs][first::2]:
            await steps_app.approval.send(job, 7, hub=client)

    async def results(client):
        return [await client.result(job, timeout=40) for job in jobs]

    try:
        for _ in range(3):
            nodes.start()
        owner = await nodes.ask(owner_of)
        await nodes.ask(enqueue)
        await until(lambda: any(line[0].startswith("in_thread") and line[1] == "a2" for line in nodes.lines()))
        await fault(nodes, owner)
        await until(lambda: nodes.ask(are_waiting), "the jobs do not wait", timeout_s=60)
        owner = await nodes.ask(owner_of)
        await nodes.ask(lambda client: send(client, 0))
        await fault(nodes, owner)
        await nodes.ask(lambda client: send(client, 1))
        returned = await nodes.ask(results)
    finally:
        await nodes.stop([*nodes.processes], kills=True)

    for (job, task), result in zip(jobs.items(), returned, strict=True):
        names = [f"{prefix}{number}" for prefix in BRANCHES[task] for number in range(steps_app.COUNT)]
        assert result == [*names, 7, "end"]
        calls = [(name, key) for line_job, name, key, _ in nodes.lines() if line_job == job]
        # Only a job that has saved nothing before the deploy takes the new path.
        added = ["added"] * (fault is deploy and calls[0][0] == "added")
        assert sorted(name for name, _ in set(calls)) == sorted([*names, "end", *added])
        # A kill repeats only the steps that were running, and the second kill can hit only the last step.
        assert len(calls) - len(set(calls)) <= (0 if fault in (deploy, restart_all) else len(BRANCHES[task]) + 1), calls


DJANGO_TASKS = f"""
import asyncio, zhero
from asgiref.sync import async_to_sync
from django.db import models, transaction
from django.dispatch import receiver
from django.tasks.signals import task_finished
{IMPORT_TASK}
approval = zhero.Message("approval", bool)

@zhero.step
def charge(order):
    print("charge %s\\n" % order, end="", flush=True)
    return order * 100

@zhero.step
async def notify(order):
    print("notify %s\\n" % order, end="", flush=True)

class Order(models.Model):
    @zhero.step(key="self.pk")
    def ship(self):
        print("ship %s\\n" % self.pk, end="", flush=True)

@task
def other_row():
    Order.from_db("default", ["id"], [zhero.current().attempt]).ship()
    raise zhero.Snooze(run_in=0)

@task
def audit():
    print("audit\\n", end="", flush=True)

@receiver(task_finished)
def enqueue_audit(task_result, **_):
    if task_result.task.name == "plain":
        audit.enqueue()

@task
def plain(order):
    return [charge(order), approval.receive_sync()]

@task
def in_transaction(order):
    with transaction.atomic():
        charge(order) if order == 4 else async_to_sync(notify)(order)

@task(executor="process")
def in_child(order):
    return [charge(order), approval.receive_sync()]

@task
async def coroutine(order):
    return await asyncio.gather(notify(order), approval.receive(), return_exceptions=True)
"""
DJANGO_PROGRAM = """
import zhero
results = [tasks.plain.enqueue(1), tasks.in_child.enqueue(2), tasks.coroutine.enqueue(3)]
for result in results:
    while zhero.get_hub().job_sync(result.id).state != "delayed":
        time.sleep(0.02)
    result.refresh()
    assert not result.is_finished and not result.errors, result
    tasks.approval.send_sync(result.id, True)
    print(f"{ended(result).return_value} {result.errors}\\n", end="", flush=True)
for order in (4, 5):
    assert "move `transaction.atomic` into a step" in ended(tasks.in_transaction.enqueue(order)).errors[0].traceback
assert "StepChanged" in ended(tasks.other_row.enqueue()).errors[-1].traceback
"""


def test_django_tasks_use_steps_and_messages(project: Path):
    (project / "shop" / "tasks.py").write_text(DJANGO_TASKS)
    with (project / "settings.py").open("a") as settings:
        settings.write('del TASKS["default"]["OPTIONS"]["TASKS"]\n')
    expected = [
        "[100, True] []",
        "[200, True] []",
        "[None, True] []",
        "audit",
        "charge 1",
        "charge 2",
        "notify 3",
        "ship 1",
    ]
    assert sorted(run(project, DJANGO_PROGRAM).splitlines()) == expected
