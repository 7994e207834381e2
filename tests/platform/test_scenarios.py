"""Every scenario of the platform test, and one run against a broken product."""

import pytest

from .runner import TRIAL_S, run
from .scenarios import SCENARIOS

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(TRIAL_S + 60)]


IN_CI = ("rolling", "upgrade")


@pytest.mark.parametrize(
    "name", [*IN_CI, *(pytest.param(name, marks=pytest.mark.release) for name in SCENARIOS if name not in IN_CI)]
)
def test_scenario_violates_no_guarantee(name):
    verdict = run(name)
    if verdict.skipped:
        pytest.skip(verdict.skipped)
    assert not verdict.findings, str(verdict)


@pytest.mark.release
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
