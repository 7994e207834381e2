"""The parts of the release tier cover all its tests, and a pass counts only for the tree on which it ran."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests import release
from tests.mutations.__main__ import MUTATIONS
from tests.release import ALONE_PARTS, PARALLEL_PARTS, PARTS, ROOT, arguments_of, main, part_of


@pytest.mark.parametrize(("is_alone", "parts"), [(False, PARALLEL_PARTS), (True, ALONE_PARTS)])
def test_every_test_belongs_to_a_part_of_its_kind(is_alone: bool, parts: tuple[str, ...]) -> None:
    files = [*(path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")), "tests/new/test_new.py"]
    ids = [f"{file}::test_example[{number}]" for file in files for number in range(5)]
    assert {part_of(test_id, is_alone=is_alone) for test_id in ids} == set(parts)


def test_parallel_tests_of_one_file_share_a_part() -> None:
    assert len({part_of(f"tests/simulation/test_a.py::test_b[{seed}]", is_alone=False) for seed in range(20)}) == 1


def test_every_mutation_belongs_to_exactly_one_part() -> None:
    names = [name for part in release.MUTATIONS for name in arguments_of(part, workers=1)[2:]]
    assert sorted(names) == sorted(MUTATIONS)


def test_workflow_runs_every_part() -> None:
    workflow = ROOT / ".github" / "workflows" / "tests.yml"
    if not workflow.exists():
        pytest.skip("the source distribution has no workflow")
    (matrix,) = re.findall(r"part:\n((?: +- \S+\n)+)", workflow.read_text())
    assert re.findall(r"- (\S+)", matrix) == list(PARTS)


class Checkout:
    """A repository with the parts `one` and `two`. Each part logs its name, and then runs its entry in `code`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.code = {"one": "", "two": ""}
        (root / "build").mkdir()
        (root / ".gitignore").write_text("/build/\n")
        (root / "source.py").write_text("original")
        for command in (["init", "-q"], ["add", "."]):
            subprocess.run(["git", *command], cwd=root, check=True, capture_output=True)

    def arguments_of(self, part: str, workers: int) -> list[str]:
        return ["-S", "-c", f"with open('build/log', 'a') as log: print({part!r}, file=log)\n{self.code[part]}"]

    def run(self, *arguments: str) -> tuple[int, list[str]]:
        """Run the command, and return its exit code and the parts that ran."""
        log = self.root / "build" / "log"
        log.write_text("")
        return main(arguments), log.read_text().split()


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    # In a git hook, these variables point to the real repository.
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):
        monkeypatch.delenv(name, raising=False)
    checkout = Checkout(tmp_path)
    monkeypatch.setattr(release, "ROOT", tmp_path)
    monkeypatch.setattr(release, "PARTS", tuple(checkout.code))
    monkeypatch.setattr(release, "arguments_of", checkout.arguments_of)
    return checkout


def test_run_resumes_with_the_parts_that_have_not_passed(checkout: Checkout) -> None:
    checkout.code["one"] = "raise SystemExit(1)"
    assert checkout.run() == (1, ["one", "two"])
    assert checkout.run("--status") == (1, [])
    checkout.code["one"] = ""
    assert checkout.run() == (0, ["one"])
    assert checkout.run() == (0, [])
    assert checkout.run("--status") == (0, [])


def test_named_part_runs_again_and_a_failure_cancels_its_pass(checkout: Checkout) -> None:
    assert checkout.run("two") == (0, ["two"])
    checkout.code["two"] = "raise SystemExit(1)"
    assert checkout.run("two") == (1, ["two"])
    assert release.remaining_parts() == ["one", "two"]


@pytest.mark.parametrize("change", ["echo >> source.py", "touch new.py", "rm source.py", "chmod +x source.py"])
def test_uncommitted_change_cancels_all_passes(checkout: Checkout, change: str) -> None:
    assert checkout.run() == (0, ["one", "two"])
    subprocess.run(["sh", "-c", change], cwd=checkout.root, check=True)
    assert release.remaining_parts() == ["one", "two"]


def test_part_does_not_pass_if_a_file_changes_while_it_runs(checkout: Checkout) -> None:
    checkout.code["one"] = "open('new.py', 'w').close()"
    assert checkout.run("one") == (1, ["one"])
    (checkout.root / "new.py").unlink()
    assert release.remaining_parts() == ["one", "two"]


def test_unknown_part_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["platform"])
    assert "unknown part 'platform'; choose from unit-1, " in capsys.readouterr().err
