"""The public names and signatures of each release still exist."""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import public_api
from tests.support.public_api import Api, find_breaks
from tests.support.released import COMMITS, CURRENT, ROOT, release_folder, released_zhero

pytestmark = pytest.mark.slow

SUBMODULES = ("celery", "django", "fastapi", "flask", "opentelemetry", "sentry", "sqlalchemy", "testing", "web")
MODULES = ["zhero", *[f"zhero.{name}" for name in SUBMODULES]]


def members(classes: str, names: str) -> set[str]:
    return {f"zhero.{cls}.{name}" for cls in classes.split() for name in names.split()}


NODES = "Node testing.TestNode celery.CeleryNode"
NEVER_PUBLIC = {
    # No guide or example of a release uses these members. The configuration of the manual of 0.2.0 or 0.3.0
    # (`filters` in `zensical.toml`) lists each as meant only for zhero's own modules.
    *members(f"Hub Client {NODES}", "around ask ask_soon find_task ids pause_typed payload_max_bytes"),
    *members(f"Hub Client {NODES}", "renew_ids run_sync take_ids time_of_day_ms wait waiting waiting_sync wall_ms"),
    *members(NODES, "run_named_action"),
    *members("Node testing.TestNode", "let_go"),
    *members("Task", "bound_params call check_params definition described_params first_param handler hiding is_async"),
    *members("Task", "is_same job_options params_of plain_batch plain_params read_typed redacting_errors"),
    *members("Task", "refuse_sensitive sent_params some_params spec typed"),
    *members("ClusterView JobView LimitView MemberView Outcomes StatsView StepView", "of"),
    *members("Events", "end push"),
    *members("Limit", "as_core starts"),
    "zhero.Backoff.wait_ms",
    "zhero.Client.welcome",
    "zhero.Job.accepted",
    "zhero.django.Backend.process",
    "zhero.testing.TestNode.learn",
    # No release exports the types of their parameters (`Enqueue`, `Order`, `JobId`), so no program calls them.
    *members(f"Hub Client {NODES}", "check_enqueue"),
    *members("Client Node testing.TestNode", "follow_plan"),
    "zhero.Job()",
}
"""The internal names of 0.3.0 and earlier that have changed. Since 0.4.0, such names begin with an underscore."""
REMOVED = {("0.5.0", "zhero.ClusterView.ignoring_overrides"), ("0.5.0", "zhero.ClusterView()")}
"""The field that only described members of 0.4.0. No page of the manual shows it, and the changelog lists it."""


@functools.cache
def api_of(version: str) -> Api:
    command = [sys.executable, "-P", public_api.__file__, *MODULES]
    done = subprocess.run(command, env=os.environ | released_zhero(version), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    output = json.loads(done.stdout)
    assert Path(output["file"]).parents[1].samefile(ROOT if version == CURRENT else release_folder(version))
    api: Api = output["api"]
    return api


def test_names_and_signatures_of_every_release_still_work() -> None:
    breaks = {release: find_breaks(api_of(release), api_of(CURRENT)) for release in COMMITS}
    internal = {(release, name) for release in ("0.1.0", "0.2.0", "0.3.0") for name in NEVER_PUBLIC}
    found = [(release, name, problem) for release in COMMITS for name, problem in breaks[release].items()]
    assert [item for item in found if item[:2] not in internal | REMOVED] == []
    assert NEVER_PUBLIC.difference(*breaks.values()) == set(), "these exceptions are not needed"
    # A control with real code: 0.4.0 has changed this constructor.
    assert find_breaks(api_of("0.3.0"), api_of("0.4.0"))["zhero.Draft()"] == "no longer takes `find` by name"
