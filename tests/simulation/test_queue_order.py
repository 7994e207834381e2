"""The jobs of one task start in the order of their calls, whichever shard has them and however they return to it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.sim.tasks import SimTask
from tests.support.scripts import FailsOnce, Script
from tests.support.seeds import variants
from zhero._model.schema.constraints import LimitSpec
from zhero._model.schema.ids import JobId, child_key, keyed_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.payloads import NO_PARAMS
from zhero._model.schema.requests import Accepted, Enqueue
from zhero._model.schema.values import TaskSpec

MAIL = SimTask(TaskSpec("mail"), run_ms=(200, 200))
SMS = SimTask(TaskSpec("sms"), run_ms=(200, 200))


def enqueue_with_id(script: Script, name: str, key: str, task: SimTask = MAIL, priority: int | None = None) -> JobId:
    job = keyed_id(task.spec.name, key)
    call = Enqueue(task.spec.name, [(job, NO_PARAMS)], keyed=True, key=key, priority=priority)
    script.require(script.call(name, call) == Accepted([job]), "the job is accepted")
    return job


def start_order(script: Script, jobs: list[JobId], worker: str) -> list[int]:
    """Give `worker` one slot, and return the positions in `jobs` of the jobs that it starts."""
    script.set_workers(worker, 1)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    return [jobs.index(started.run.job) for started in script.runs if started.node == worker]


@pytest.mark.slow
@pytest.mark.parametrize(("caller", "worker"), ["aa", "ab", "ba", "bb"])
def test_jobs_with_and_without_custom_ids_start_in_order(caller: str, worker: str) -> None:
    script = Script("a", "b", tasks=[MAIL], workers=0)
    script.form_cluster("a", "b")
    jobs = [
        enqueue_with_id(script, caller, str(number)) if number in (3, 4, 7) else script.enqueue(caller, MAIL)
        for number in range(8)
    ]
    order = start_order(script, jobs, worker)
    # Another node than the owner does not hold its later plain jobs back.
    assert (
        order == [*range(8)] if caller == "a" else all({*range(it)} <= {*order[: order.index(it)]} for it in (3, 4, 7))
    )
    script.finish()


@pytest.mark.parametrize("remove", variants([Script.kill, Script.stop], in_ci=[Script.kill]))
def test_custom_id_starts_although_the_node_with_the_earlier_jobs_is_gone(remove: Callable[..., None]) -> None:
    script = Script("a", "b", tasks=[MAIL], workers=0)
    script.form_cluster("a", "b")
    jobs = [script.enqueue("b", MAIL), enqueue_with_id(script, "b", "last")]
    remove(script, "b")
    assert sorted(start_order(script, jobs, "a")) == [0, 1]


@pytest.mark.parametrize("caller", variants("ab", in_ci=["a"]))
def test_custom_id_does_not_wait_for_other_tasks_or_lower_priorities(caller: str) -> None:
    script = Script("a", "b", tasks=[MAIL, SMS], workers=0)
    script.form_cluster("a", "b")
    jobs = [script.enqueue(caller, MAIL) for _ in range(6)]
    jobs += [enqueue_with_id(script, caller, "other", SMS), enqueue_with_id(script, caller, "urgent", priority=1)]
    assert {6, 7} <= {*start_order(script, jobs, "a")[:4]}


@pytest.mark.parametrize("caller", variants("ab", in_ci=["a"]))
def test_child_job_does_not_wait_for_the_backlog_of_its_task(caller: str) -> None:
    script = Script("a", "b", tasks=[MAIL], workers=0)
    script.form_cluster("a", "b")
    jobs = [script.enqueue(caller, MAIL) for _ in range(6)]
    jobs.append(enqueue_with_id(script, caller, child_key("parent", bytes(8))))
    assert 6 in start_order(script, jobs, "a")[:4]


@pytest.mark.release
@pytest.mark.parametrize("limits", [(), (LimitSpec("mail()", 7),)], ids=["plain", "limited"])
@pytest.mark.parametrize("killed", variants(["bc", "cb"], in_ci=["bc"]))
def test_jobs_of_killed_workers_keep_their_order(killed: str, limits: tuple[LimitSpec, ...]) -> None:
    task = SimTask(TaskSpec("mail", limits=limits), run_ms=(3_000, 3_000))
    script = Script("a", "b", "c", tasks=[task], workers=0, limits=Limits(backups=0))
    script.form_cluster("a", "b", "c")
    for name in killed:
        script.set_workers(name, 3)
    script.wait(seconds=1)
    jobs = [script.new_job("a") for _ in range(8)]
    script.call("a", Enqueue("mail", [(job, NO_PARAMS) for job in jobs]))
    script.wait_until(lambda: len(script.runs) == 6)
    for name in killed:
        script.kill(name)
        script.wait(seconds=0.5)
    script.wait(seconds=5)
    assert start_order(script, jobs, "a") == [*range(8)]
    script.finish()


@pytest.mark.parametrize("is_killed", variants([True, False], in_ci=[True]), ids=["killed", "stopped at once"])
def test_takeover_in_parts_keeps_strict_order(is_killed: bool) -> None:
    task = FailsOnce(TaskSpec("mail", limits=(LimitSpec("mail()", 1, in_order=True),)), run_ms=(10, 10))
    limits = Limits(at_once_count=0, chunk_bytes=5)
    script = Script("a", "b", tasks=[task], limits=limits, journals=False)
    script.form_cluster("a", "b")
    jobs = [script.enqueue("a", task) for _ in range(4)]
    script.wait(seconds=0.2)
    script.require([started.run.job for started in script.runs] == jobs[:1], "the first job waits for its retry")
    if is_killed:
        script.kill("a")
    else:
        script.stop("a", within_s=0)
    script.wait_until(lambda: all(map(script.has_succeeded, jobs)))
    assert [jobs.index(started.run.job) for started in script.runs] == [0, 0, 1, 1, 2, 2, 3, 3]
    script.finish()
