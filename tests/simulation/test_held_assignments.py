"""The assignment of a job to a node's own child process shares a frame with the next log entry."""

from __future__ import annotations

import pytest

from tests.support.scripts import Script
from zhero.core.schema.effects import Send
from zhero.core.schema.messages import AppendEntries
from zhero.core.schema.values import TaskSpec
from zhero.sim.tasks import SimTask

CELERY = SimTask(TaskSpec("celery", in_child=True), run_ms=(2, 2), checkpoints=1)
LONG = SimTask(TaskSpec("long", in_child=True), run_ms=(5_000, 5_000))
COROUTINE = SimTask(TaskSpec("coroutine"), run_ms=(2, 2), checkpoints=1)


@pytest.mark.parametrize(
    ("task", "frames"),
    [
        (CELERY, ["Put", "Assigned CheckpointSaved", "Done"]),
        (LONG, ["Put", "Assigned"]),
        (COROUTINE, ["Put", "Assigned", "CheckpointSaved", "Done"]),
    ],
    ids=["checkpoint", "no next entry", "not in a child"],
)
def test_entries_in_each_frame(task, frames):
    script = Script("a", "b", tasks=[task])
    script.set_workers("b", 0)
    script.form_cluster("a", "b")
    first = len(script.simulation.trace)
    script.enqueue("a", task)
    script.wait(seconds=0.1)
    effects = [effect for step in [*script.simulation.trace][first:] for effect in step.effects]
    sent = [item for effect in effects if isinstance(effect, Send) for item in effect.frame.reliable]
    entries = [message.entries for message in sent if isinstance(message, AppendEntries)]
    assert [" ".join(type(entry).__name__ for entry in part) for part in entries] == frames
