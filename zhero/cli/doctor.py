"""`zhero doctor`: diagnose this host and the cluster, and print one line for each check."""

from __future__ import annotations

import argparse
from collections import Counter

from ..errors import ConfigError
from ..settings.resolve import Settings, resolve
from ..views.log import printable
from .checks import Finding, Found, Site, judge, left_behind, worst
from .output import show_json
from .probes import look


def doctor(args: argparse.Namespace) -> bool:
    """Run the checks, remove stale entries if `--fix` is given, and print the findings.

    Returns:
        True if no check found a problem.

    Raises:
        ConfigError: A command-line option is invalid.
    """
    found = look(_settings(args))
    findings = judge(found)
    fixed = _fix(found) if args.fix else []
    if args.json:
        show_json(
            {
                "worst": worst(findings),
                "fixed": fixed,
                "checks": [
                    {"what": it.what, "level": it.level, "found": it.found, "advice": it.advice} for it in findings
                ],
            }
        )
    else:
        _show(findings, fixed)
    return worst(findings) != "problem"


def _settings(args: argparse.Namespace) -> Settings | str:
    """Return the settings, or an error message if the environment or a configuration file is invalid.

    Such an error is a finding to report. An invalid command-line option is a usage error, as in every other command, so
    it raises `ConfigError`.
    """
    try:
        resolve()
    except ConfigError as error:
        return str(error)
    names = ("cluster", "join", "secret_file", "insecure", "key_file", "allow")
    return resolve(**{name: getattr(args, name) for name in names})


def _fix(found: Found) -> list[str]:
    """Remove the runtime directory entries of dead nodes, and return the names of those nodes."""
    if not isinstance(found.site, Site):
        return []
    gone, meeting = left_behind(found.site), found.site.cluster.meeting()
    for it in gone:
        meeting.remove_stale(it.entry)
    return [it.entry.name for it in gone]


def _show(findings: list[Finding], fixed: list[str]) -> None:
    width = max(len(printable(it.what)) for it in findings)
    for it in findings:
        advice = f"; {it.advice}" if it.advice else ""
        print(f"{it.level:<7}  {printable(it.what):<{width}}  {printable(it.found + advice)}")
    for name in fixed:
        print(f"removed  entry {printable(name)}")
    counts = Counter(it.level for it in findings)
    print(f"problems: {counts['problem']}, warnings: {counts['warning']}")
