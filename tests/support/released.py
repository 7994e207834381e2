"""Access to released versions of zhero, for tests of clusters that are upgraded node by node."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

COMMITS = {"0.1.0": "2d87b66", "0.2.0": "5a53405"}
"""The commit of each release."""
ROOT = Path(__file__).parents[2]


def released_zhero(folder: Path, version: str) -> dict[str, str]:
    """Extract a release into `folder`, and return the environment variables that make Python import it.

    The test is skipped if the clone lacks the release's commit.
    """
    commit = COMMITS[version]
    found = subprocess.run(["git", "-C", ROOT, "archive", commit, "zhero"], capture_output=True)
    if found.returncode:
        pytest.skip(f"this clone has no commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return {"PYTHONPATH": str(folder)}
