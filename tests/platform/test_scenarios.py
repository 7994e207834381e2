"""The selection of scenarios that CI runs: each server, both platforms, and one run against a broken product."""

import pytest

from .runner import TRIAL_S, run

pytestmark = [pytest.mark.slow, pytest.mark.chaos, pytest.mark.timeout(TRIAL_S + 60)]


@pytest.mark.parametrize(
    "name",
    [
        *("rolling", "single", "blue-green", "autoscale", "versions", "frozen", "recreate", "lose-two"),
        *("reload", "restart", "upgrade", "django", "celery-acks-late"),
    ],
)
def test_scenario_violates_no_guarantee(name):
    verdict = run(name)
    if verdict.skipped:
        pytest.skip(verdict.skipped)
    assert not verdict.findings, str(verdict)


def test_checker_finds_bugs_that_were_deliberately_injected_into_zhero(tmp_path):
    breakages = "SHOP_BREAK=lose_jobs,ignore_ids,ignore_limits,skip_drain"
    verdict = run("blue-green", platform="host", variables=[breakages], keep=tmp_path)
    if verdict.skipped:
        pytest.skip(verdict.skipped)
    found = {finding.kind for finding in verdict.findings}
    assert found >= {"lost", "repeated", "limit", "rate", "dead-letter", "alarm"}, str(verdict)
    assert any(
        finding.kind == "alarm" and finding.text.startswith("! member declared dead") for finding in verdict.findings
    ), str(verdict)
