"""The enqueue calls of clients create each job once, although their nodes stop, die or block."""

from random import Random

import pytest

from tests.sim.tasks import SimTask
from tests.support.script_clients import ScriptClient
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Accepted, Refusal
from zhero._model.schema.values import TaskSpec

A, B, C = "web-1", "web-2", "web-3"
PLAIN = SimTask(TaskSpec("plain", result_ttl_ms=0), run_ms=(1, 1))
ONCE = SimTask(TaskSpec("once", once=True), run_ms=(1, 1))


def connected_client():
    """Return a cluster whose node B runs no jobs, and a client of that node."""
    script = Script(A, B, C, "web-4", tasks=[PLAIN, ONCE], per_host=2)
    script.set_workers(B, 0)
    script.form_cluster(A, B, C)
    # The owner would recognize the job of a repeated call even without a lookup.
    script.require(
        [*script.node(B).engine.status.shards.own.backups] == [script.node(C).incarnation], "C is the backup"
    )
    client = ScriptClient(script, "client", [B, C])
    script.wait(seconds=2)
    return script, client


# A frame takes 5 ms. These deaths are before the call arrives, before it is replicated, and before the reply.
@pytest.mark.parametrize("after_ms", variants([2, 6, 8, 12, 14], in_ci=[8]))
@pytest.mark.parametrize("delay_s", variants([0, 3], in_ci=[3]))
def test_job_runs_once_if_its_node_dies_during_the_call(after_ms, delay_s):
    script, client = connected_client()
    job = client.enqueue(PLAIN, delay_s=delay_s)
    script.wait(seconds=after_ms / 1000)
    script.kill(B)
    script.wait_until(lambda: client.is_idle)
    script.require(client.lookups_count == 1, "the call has had no answer")
    script.wait(seconds=10)
    assert (client.answers[job], len(script.runs_of(job))) == (Accepted([job]), 1)
    script.finish()


def test_job_is_not_sent_again_while_a_blocked_node_has_yet_to_read_it():
    script, client = connected_client()
    script.block_loop(B, seconds=15)
    job = client.enqueue(PLAIN)
    script.wait_until(lambda: client.is_idle)
    script.require(client.lookups_count == 1, "the call has had no answer")
    script.wait(seconds=10)
    assert (client.answers[job], len(script.runs_of(job))) == (Accepted([job]), 1)
    script.finish()


def test_job_is_not_sent_again_while_its_call_is_on_the_way_to_a_member():
    script, client = connected_client()
    script.cut("client", B)
    job = client.enqueue(PLAIN)
    script.wait_until(lambda: client.is_idle)
    assert (client.answers[job], script.runs) == (None, [])


def test_at_most_once_job_that_no_member_has_is_not_accepted():
    script, client = connected_client()
    job = client.enqueue(ONCE)
    script.kill(B)
    script.wait_until(lambda: client.is_idle)
    assert (client.answers[job].reason, script.runs) == (Refusal.NOT_ACCEPTED, [])


def deploy_and_lose_a_host(hosts_count, clients_count):
    """Run two members on each host. A tenth of the clients have no host with members, like web pods."""
    names = [f"web-{number}" for number in range(2 * hosts_count)]
    limits = Limits(accept_timeout_ms=20_000)  # as the manual advises: 60 members notice a lost host after 13 s
    script, rng = Script(*names, tasks=[PLAIN], limits=limits, workers=4, per_host=2), Random(1)
    for name in names:
        script.start(name)
    script.wait_until_healthy()
    hosts = {}
    for number in range(clients_count):
        host = None if number % 10 == 0 else rng.randrange(hosts_count)
        local = [] if host is None else rng.sample(names[2 * host : 2 * host + 2], 2)
        others = [name for name in rng.sample(names, len(names)) if name not in local]
        hosts[ScriptClient(script, f"client-{number}", local + others)] = host
    clients, is_loaded = [*hosts], True

    def enqueue_and_repeat():
        if is_loaded:
            rng.choice(clients).enqueue(PLAIN, delay_s=rng.choice((0, 0, 0, 2)))
            script.simulation.call_later(rng.randint(1, 40_000_000 // clients_count), enqueue_and_repeat)

    enqueue_and_repeat()
    script.wait(seconds=2)
    for first in range(0, len(names), 6):
        for name in names[first : first + 6 : 2] + names[first + 1 : first + 6 : 2]:
            script.stop(name)
            script.start(name)
        script.wait_until_healthy()
    script.wait(seconds=3)
    assert len({started.run.job for started in script.runs}) == len(script.runs), "a deploy is not a fault"

    [owner] = script.owners()
    lost_host = names.index(owner) // 2
    lost, survivors = names[2 * lost_host : 2 * lost_host + 2], [c for c in clients if hosts[c] != lost_host]
    witness = ScriptClient(script, "witness", [owner, *(name for name in names if name not in lost)])
    script.wait(seconds=1)
    for client in {*clients} - {*survivors}:
        client.exit()
    clients[:] = [*survivors, witness]
    witness.enqueue(PLAIN)
    script.wait(seconds=0.007)
    for name in lost:  # A lost host sends no TCP reset.
        for other in [*names, *(client.address for client in clients)]:
            if other not in lost:
                script.cut(name, other)
    script.kill(*lost)
    for name in lost:
        script.replace_journal(name)
    script.wait(seconds=20)
    is_loaded = False
    script.wait_until(lambda: all(client.is_idle for client in clients))
    script.require(witness.lookups_count, "a call was in flight")
    assert [it for client in clients for job, it in client.answers.items() if it != Accepted([job])] == []
    script.wait(seconds=3)
    finished = {started.run.job for started in script.runs if started.report is not None}
    assert finished >= {job for client in hosts for job, answer in client.answers.items() if answer == Accepted([job])}
    script.finish()
    return len(finished)


@pytest.mark.release
def test_small_cluster_serves_its_clients_through_a_deploy_and_a_lost_host():
    assert deploy_and_lose_a_host(3, 100) > 100


@pytest.mark.release
@pytest.mark.timeout(1200)
def test_60_members_serve_1000_clients_through_a_deploy_and_a_lost_host(monkeypatch):
    # The usual bound detects nodes that never become idle, in simulations with far fewer restarts.
    monkeypatch.setattr("tests.sim.processes.node.STEPS_MAX_COUNT", 1_500_000)
    assert deploy_and_lose_a_host(30, 1000) > 1000
