"""Run the release tier in parts, and remember which parts have passed.

    python -m tests.release            run the parts that have not passed on this tree
    python -m tests.release PART...    run these parts, even if they have passed
    python -m tests.release --status   list the parts and their state

A pass is recorded in build/release/, under a hash of all files that git does not ignore. After any change to those
files, committed or not, no part counts as passed. The exit code is 1 if a part fails; with --status, it is 1 unless all
parts have passed. `make test-release` and `make release-status` run this command.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import time
import zlib
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).parent.parent

LIMIT_S = 20 * 60
"""The time limit of a part on two idle cores. A slower part still passes, because the machine may be slow or busy."""

# To shorten the parts of a group, add a name to the group and to the matrix in .github/workflows/tests.yml.
UNIT = ("unit-1", "unit-2")
INTEGRATION = ("integration-1", "integration-2", "integration-3", "integration-4")
SIMULATION = ("simulation-1", "simulation-2", "simulation-3")
PLATFORM = ("platform-1", "platform-2", "platform-3")
MUTATIONS = ("mutations-1", "mutations-2")

PARALLEL_PARTS = (*UNIT, *INTEGRATION, *SIMULATION)
ALONE_PARTS = ("chaos", "partitions", *PLATFORM)
PYTEST_PARTS = (*PARALLEL_PARTS, *ALONE_PARTS)
PARTS = (*PYTEST_PARTS, "properties", "failed-seeds", *MUTATIONS, "fuzz", "lowest-integrations", "windows")


def part_of(test_id: str, *, is_alone: bool) -> str:
    """Return the part that runs a release test. The option `--release-part` of pytest selects tests by this rule."""
    file = test_id.partition("::")[0]
    if is_alone:
        if file.startswith("tests/platform/"):
            return _choose(PLATFORM, test_id)
        return "partitions" if file.startswith("tests/partitions/") else "chaos"
    # The tests of one file share the results of their simulations, so a file stays in one part.
    if file.startswith("tests/simulation/"):
        return _choose(SIMULATION, file)
    if file.startswith(("tests/integration/", "tests/web/", "tests/windows/")):
        return _choose(INTEGRATION, file)
    return _choose(UNIT, file)


def _choose(parts: Sequence[str], name: str) -> str:
    """Choose a part by a hash of the name, so that a new test moves no other test."""
    return parts[zlib.crc32(name.encode()) % len(parts)]


def arguments_of(part: str, workers: int) -> list[str]:
    """Return the arguments with which Python runs a part."""
    pytest = ["-m", "pytest", "-q", "--durations=15", f"--release-part={part}"]
    if part in ALONE_PARTS:
        return pytest
    if part in PARALLEL_PARTS:
        # A search for a seed can take many minutes.
        return [*pytest, f"--numprocesses={workers}", "--dist=loadfile", "--timeout=1800"]
    if part in MUTATIONS:
        # Imported here, because every pytest process imports this module, and few of them need the simulator.
        from tests.mutations.__main__ import MUTATIONS as NAMES

        return ["-m", "tests.mutations", *NAMES[MUTATIONS.index(part) :: len(MUTATIONS)]]
    if part == "properties":
        return ["-c", "import os; os.execlp('make', 'make', 'properties', 'TIMES=1')"]
    if part == "lowest-integrations":  # It needs an environment of its own, which make creates.
        return ["-c", "import os; os.execlp('make', 'make', 'test-lowest-integrations')"]
    return ["-m", "tests.sim", "--failed"] if part == "failed-seeds" else ["-m", f"tests.{part}"]


def tree_hash() -> str:
    """Hash the name, the executable bit and the content of each file that git tracks or does not ignore."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout.split(b"\0")
    digest = hashlib.sha256()
    for name in sorted(names):
        path = ROOT / os.fsdecode(name)
        if path.is_file():  # git also lists files that were deleted
            content = path.read_bytes()
            digest.update(b"%s\0%d %d\0%s" % (name, os.access(path, os.X_OK), len(content), content))
    return digest.hexdigest()[:16]


def record_of(part: str, tree: str) -> Path:
    """Return the file that exists if the part has passed on the tree. It contains the duration."""
    return ROOT / "build" / "release" / tree / part


def run_part(part: str, workers: int) -> bool:
    """Run a part, record a pass, and return whether it passed."""
    print(f"\n--- {part}", flush=True)
    tree, started_s = tree_hash(), time.monotonic()
    record = record_of(part, tree)
    record.unlink(missing_ok=True)
    # PYTEST_ADDOPTS could deselect tests, and the whole part would then count as passed.
    variables = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"}
    if subprocess.run([sys.executable, *arguments_of(part, workers)], cwd=ROOT, env=variables).returncode:
        return False
    if tree_hash() != tree:
        print(f"{part} does not count as passed, because files changed while it ran", flush=True)
        return False
    duration_s = time.monotonic() - started_s
    remark = f", over the limit of {LIMIT_S} s" if duration_s > LIMIT_S else ""
    record.parent.mkdir(parents=True, exist_ok=True)
    record.write_text(f"{duration_s:.0f} s{remark}\n")
    return True


def remaining_parts() -> list[str]:
    """Return the parts that have not passed on this tree."""
    tree = tree_hash()
    return [part for part in PARTS if not record_of(part, tree).exists()]


def print_status(failed: Sequence[str] = ()) -> None:
    tree = tree_hash()
    for part in PARTS:
        record = record_of(part, tree)
        if record.exists():
            print(f"{part:<15} passed in {record.read_text().strip()}")
        else:
            print(f"{part:<15} {'FAILED' if part in failed else 'to run'}")
    print(f"{len(PARTS) - len(remaining_parts())} of {len(PARTS)} parts have passed on tree {tree}")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--status", action="store_true", help="list the parts and their state, and run nothing")
    parser.add_argument("--workers", type=int, default=4, metavar="N", help="parallel pytest processes (default: 4)")
    options = parser.parse_args(arguments)
    if unknown := [part for part in options.parts if part not in PARTS]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    if options.status and options.parts:
        parser.error("--status lists all parts, and takes no names")
    if not (ROOT / ".git").exists():
        parser.error("the release tier needs a git checkout")
    if options.status:
        print_status()
        return 1 if remaining_parts() else 0
    selected = options.parts or remaining_parts()
    failed = [part for part in selected if not run_part(part, options.workers)]
    print()
    print_status(failed)
    # A change between two parts cancels the earlier passes, so ask again which parts remain.
    return 1 if set(selected) & set(remaining_parts()) else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
