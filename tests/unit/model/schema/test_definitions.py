"""Tests of which members run a job while the cluster has several versions of its task."""

from __future__ import annotations

import runpy

import pytest

import zhero
from tests.support.engine_cluster import form_cluster
from zhero._model.codec.values import encode
from zhero._model.schema.definitions import Definition, parse_definition
from zhero._model.schema.events import TaskMixed
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import TaskSpec

OLD = Definition("shop.tasks:send", "tasks.py", "1", required=("to",), has_signature=True)
NEW = OLD._replace(digest="2", optional=("colour",))


def cluster_of(scope="any", **members):
    cluster = form_cluster(*members)
    for name, definition in members.items():
        cluster.peers[name].define(
            TaskSpec(
                "send", scope, version=definition.version, function=definition.function, definition=definition.text
            )
        )
    cluster.run(3_000)
    return cluster


def runners(cluster, definition, **params):
    """Enqueue jobs with these arguments and return the members that ran them."""
    jobs = [cluster.new_id() for _ in range(30)]
    text = "" if definition is None else definition.text
    cluster.peers["a"].ask(Enqueue("send", [(job, encode(params, "params")) for job in jobs], definition=text))
    cluster.run(5_000)
    return set(cluster.runs_by_peer(jobs))


@pytest.mark.parametrize("caller", [NEW, None], ids=["by task", "by name"])
def test_workers_with_old_code_receive_only_jobs_whose_arguments_they_support(caller):
    cluster = cluster_of(a=OLD, b=NEW)
    assert runners(cluster, caller, to="ann", colour="red") == {"b"}
    assert runners(cluster, caller, to="ann") == {"a", "b"}
    assert not cluster.peers["a"].events_of(TaskMixed)


def test_job_is_not_sent_to_a_worker_that_requires_an_additional_argument():
    cluster = cluster_of(a=OLD, b=OLD._replace(digest="2", required=("colour", "to")))
    assert runners(cluster, OLD, to="ann") == {"a"}


def test_job_runs_only_on_workers_with_the_same_or_a_newer_version():
    cluster = cluster_of(a=OLD, b=OLD._replace(version=2))
    assert runners(cluster, OLD._replace(version=2), to="ann") == {"b"}
    assert runners(cluster, OLD, to="ann") == {"a", "b"}


def test_broadcast_runs_on_workers_with_old_and_new_task_versions():
    cluster = cluster_of("all", a=OLD, b=NEW._replace(version=2))
    cluster.peers["a"].ask(
        Enqueue("send", [(cluster.new_id(), encode({"to": "ann"}, "params"))], definition=NEW._replace(version=2).text)
    )
    cluster.run(1_000)
    assert [len(peer.runs) for peer in cluster.peers.values()] == [1, 1]


def test_job_with_a_new_argument_waits_until_a_worker_is_upgraded():
    cluster = cluster_of(a=NEW, b=OLD)
    web = cluster.peers["a"]
    web.do(lambda now_ms: web.engine.executor.set_capacity(0, now_ms))
    cluster.run(2_000)
    assert runners(cluster, NEW, to="ann", colour="red") == set()
    cluster.peers["b"].define(TaskSpec("send", definition=NEW.text))
    cluster.run(5_000)
    assert len(cluster.peers["b"].runs) == 30


def test_definition_does_not_depend_on_path_or_line_numbers(tmp_path):
    def load(name, text):
        (tmp_path / name).write_text(text)
        task = zhero.task(runpy.run_path(str(tmp_path / name))["send"])
        return parse_definition(task.__zhero__.code)

    code = "def send(to, colour='red', **more):\n    return to in {'ann', 'bob'}\n"
    one, moved, other = load("a.py", code), load("b.py", f"\n\n{code}"), load("c.py", code.replace("ann", "eve"))
    assert one.digest == moved.digest != other.digest
    assert (one.file, one.required, one.optional, one.takes_any) == ("a.py", ("to",), ("colour",), True)


@pytest.mark.parametrize("text", ["", "shop:send", "a\0b\0c\0x", "\0" * 9, "a\0b\0c\0" + "9" * 9_000])
def test_unparsable_task_definition_is_treated_as_compatible(text):
    assert OLD.accepts(parse_definition(text))
