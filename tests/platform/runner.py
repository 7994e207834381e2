"""Run a scenario in a process and a folder of its own, so that any number of runs can share a machine."""

import functools
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.supervisor import ROOT

from .findings import Finding
from .rig import pods
from .scenarios import SCENARIOS
from .verdict import Verdict, judge

TRIAL_S = 600.0
pods_unavailable = functools.cache(pods.unavailable)


def run(name, *, server=None, platform=None, variables=(), keep=None):
    """Perform and judge one run.

    Args:
        variables: `NAME=VALUE` strings for the environment of all instances.
        keep: a folder for the logs. Without it, only the logs of a failed run are kept, in a temporary folder.
    """
    scenario = SCENARIOS[name]
    server = server or scenario.server
    usable = [candidate for candidate in scenario.platforms if platform in (None, candidate)]
    if reason := _reason_to_skip(scenario, server, usable):
        return Verdict(name, skipped=reason)
    platform = next(candidate for candidate in usable if candidate == "host" or not pods_unavailable())
    title = f"{name} ({server}, {platform})"
    started = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="zhero-", ignore_cleanup_errors=True) as folder:
        logs = Path(folder, "logs")
        command = [sys.executable, "-m", "tests.platform.trial", name, platform, server, folder, *variables]
        failure = _perform(command, sandboxed=platform == "pods")
        verdict = judge(title, scenario, logs) if logs.exists() else Verdict(title)
        if failure:
            verdict.findings.append(Finding("aborted", failure, verdict.began))
        if logs.exists() and (keep or verdict.findings):
            if keep:
                keep.mkdir(parents=True, exist_ok=True)
            verdict.logs = Path(tempfile.mkdtemp(prefix=f"platform-{name}-", dir=keep))
            shutil.copytree(logs, verdict.logs, dirs_exist_ok=True)
            (verdict.logs / "findings.txt").write_text("".join(f"{finding}\n" for finding in verdict.findings))
    verdict.duration_s = time.monotonic() - started
    return verdict


def _reason_to_skip(scenario, server, platforms):
    if sys.platform != "linux":
        return "the platform test needs Linux"
    if scenario.servers and server not in scenario.servers:
        return f"it needs one of these servers: {', '.join(scenario.servers)}"
    if not platforms:
        return f"it runs only on this platform: {scenario.platforms[0]}"
    if platforms == ["pods"] and pods_unavailable():
        return pods_unavailable()
    return scenario.unavailable()


def _perform(command, sandboxed):
    """Run the trial. Return why it broke down, or an empty string."""
    command = [*pods.SANDBOX, *command] if sandboxed else command
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            _, errors = process.communicate(timeout=TRIAL_S)
        except subprocess.TimeoutExpired:
            return f"the run took longer than {TRIAL_S:.0f} s"
        finally:
            # A sandbox takes all its processes with it. On the host, the trial has to stop its instances first.
            if sandboxed:
                process.kill()
            else:
                process.terminate()
    return f"the rig exited with code {process.returncode}: {errors[-250:]}" if process.returncode else ""
