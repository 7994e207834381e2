"""`zhero doctor`: diagnose this host and the cluster, and print one line for each check."""

import argparse
from collections import Counter
from dataclasses import asdict

from zhero._runtime.settings.resolve import resolve
from zhero._runtime.settings.settings import Settings
from zhero._system.diagnostics.logger import printable
from zhero._system.errors import ConfigError

from .checks import Finding, Observations, SetupState, all_problems, evaluate, stale_entries, worst_level
from .output import show_json
from .parser import connection_settings
from .probes import observe


def doctor(args: argparse.Namespace) -> bool:
    """Print the results of the checks, and return whether none found a problem. `--fix` removes stale entries."""
    observations = observe(_resolve_settings(args))
    findings = evaluate(observations)
    fixed = _remove_stale_entries(observations) if args.fix else []
    if args.json:
        show_json({"worst": worst_level(findings), "fixed": fixed, "checks": [asdict(finding) for finding in findings]})
    else:
        _print_findings(findings, fixed)
        _note_failing_warnings(observations)
    return worst_level(findings) != "problem"


def _resolve_settings(args: argparse.Namespace) -> Settings | str:
    """Return the settings, or an error message if an environment variable or a configuration file is invalid.

    Raises:
        ConfigError: A command-line option is invalid.
    """
    try:
        resolve()
    except ConfigError as error:
        # `zhero doctor` prints this message as the result of a check, and continues with the other checks.
        return str(error)
    return resolve(cluster=args.cluster, **connection_settings(args))


def _remove_stale_entries(observations: Observations) -> list[str]:
    """Remove the registration files that dead nodes left on this host, and return the names of those nodes."""
    if not isinstance(observations.setup, SetupState):
        return []
    stale, meeting = stale_entries(observations.setup), observations.setup.cluster.local_discovery()
    for local in stale:
        meeting.remove_stale(local.entry)
    return [local.entry.name for local in stale]


def _print_findings(findings: list[Finding], fixed: list[str]) -> None:
    width = max(len(printable(finding.what)) for finding in findings)
    for finding in findings:
        advice = f"; {finding.advice}" if finding.advice else ""
        print(f"{finding.level:<7}  {printable(finding.what):<{width}}  {printable(finding.found + advice)}")
    for name in fixed:
        print(f"removed  entry {printable(name)}")
    counts = Counter(finding.level for finding in findings)
    print(f"problems: {counts['problem']}, warnings: {counts['warning']}")


def _note_failing_warnings(observations: Observations) -> None:
    """Point out the warnings that are problems of the cluster, because the summary does not count them as problems."""
    problems = all_problems(observations.setup) if isinstance(observations.setup, SetupState) else []
    if count := sum(problem.severity != "error" for problem in problems):
        print(f"`zhero status --check` fails for {count} of the warnings, which the cluster reports as problems")
