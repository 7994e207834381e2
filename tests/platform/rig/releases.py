"""Get the code of the previous release from git."""

import subprocess

from tests.support.supervisor import ROOT

PREVIOUS_RELEASE = "e3f651d9"


def unavailable():
    """Return why the previous release cannot be checked out, or an empty string if it can."""
    try:
        subprocess.run(["git", "cat-file", "-e", PREVIOUS_RELEASE], cwd=ROOT, capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        return f"git does not have commit {PREVIOUS_RELEASE}; try git fetch --unshallow"
    return ""


def check_out(folder):
    folder.mkdir()
    archive = subprocess.run(["git", "archive", PREVIOUS_RELEASE, "zhero"], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "x"], cwd=folder, input=archive.stdout, check=True)
    return folder
