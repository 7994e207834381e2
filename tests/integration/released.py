"""Access to the released zhero 0.1.0, for tests of clusters that are upgraded node by node."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

RELEASED = "2d87b66"
"""The commit of zhero 0.1.0."""
ROOT = Path(__file__).parents[2]


def released_zhero(folder: Path) -> dict[str, str]:
    """Extract the release into `folder`, and return the environment variables that make Python import it.

    The test is skipped if the clone lacks the release's commit.
    """
    found = subprocess.run(["git", "-C", ROOT, "archive", RELEASED, "zhero"], capture_output=True)
    if found.returncode:
        pytest.skip(f"this clone has no commit {RELEASED}")
    with tarfile.open(fileobj=io.BytesIO(found.stdout)) as archive:
        archive.extractall(folder, filter="data")
    return {"PYTHONPATH": str(folder)}
