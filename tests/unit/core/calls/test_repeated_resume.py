"""A client resends a call that is not answered in time. The repetition must not change the answer."""

from __future__ import annotations

from functools import partial

from tests.support.engine_cluster import form_cluster
from zhero._model.schema.requests import ActionResult, PauseJobs


def test_repeated_resume_call_reports_that_it_has_resumed_the_task() -> None:
    cluster = form_cluster("a", "b")
    node, resume = cluster.peers["a"], PauseJobs("t", is_lifted=True)
    node.ask_and_wait(PauseJobs("t"))
    ref = node.ask(resume)
    node.do(partial(node.engine.call, ref, resume))
    assert ref not in node.replies
    cluster.run(1_000)
    assert node.replies[ref] == ActionResult(True)
