"""The examples in the manual of the previous release run with the current code, as `test_manual.py` runs today's."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.integration.test_manual import TIMEOUT_S, expected_lines, parse_sections, run_session
from tests.support.manual import write_files
from tests.support.released import PREVIOUS, release_folder
from tests.support.seeds import variants

pytestmark = pytest.mark.slow

IN_CI = ("guides-tasks", "guides-middleware", "guides-schedules", "recipes-renaming-a-task")
BROKEN = {"production-dashboard-mounting_the_dashboard_in_your_application-session": "the metrics need a token"}
"""The examples that a deliberate change has broken, with the reason. The changelog has an upgrade step for each."""

try:
    RELEASE = release_folder(PREVIOUS, ("docs", "README.md", "tests/integration/manual"))
except pytest.skip.Exception as missing:
    pytest.skip(str(missing), allow_module_level=True)
DRIVERS = RELEASE / "tests" / "integration" / "manual"


def run_program(source: str, folder: Path) -> list[str]:
    """Run a program, and return the lines that it has printed."""
    (folder / "example.py").write_text(source, encoding="utf-8")
    done = subprocess.run([sys.executable, "example.py"], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


def check_program(source: str, folder: Path) -> None:
    assert set(expected_lines(source)) <= set(run_program(source, folder))


def check_driver(driver: Path, folder: Path) -> None:
    page = RELEASE / "docs" / driver.relative_to(DRIVERS).with_suffix(".md")
    write_files(page.read_text(encoding="utf-8"), folder)
    shutil.copy(DRIVERS / "myapp.py", folder)
    run_program(driver.read_text(encoding="utf-8"), folder)


def find_examples() -> dict[str, Callable[[Path], None]]:
    """Return a function for each example, which runs it in an empty folder."""
    examples: dict[str, Callable[[Path], None]] = {
        f"{driver.parent.name}-{driver.stem}": partial(check_driver, driver) for driver in DRIVERS.glob("*/*.py")
    }
    pages = [RELEASE / "README.md", *(page for page in RELEASE.glob("docs/*/*.md") if page.parent.name != "internals")]
    for section in (section for page in pages for section in parse_sections(page)):
        name = section.name.removeprefix(f"{RELEASE.name}-")
        for number, program in enumerate(section.programs, 1):
            examples[f"{name}-{number}"] = partial(check_program, program)
        if section.steps:
            examples[f"{name}-session"] = partial(run_session, section, section.steps)
    return dict(sorted(examples.items()))


EXAMPLES = find_examples()


def test_listed_examples_exist() -> None:
    assert {*IN_CI, *BROKEN} <= EXAMPLES.keys()


@pytest.mark.parametrize("name", variants(EXAMPLES, in_ci=IN_CI))
def test_example_of_the_previous_release_runs(name: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if name in BROKEN:
        request.applymarker(pytest.mark.xfail(reason=BROKEN[name], raises=AssertionError, strict=True))
    EXAMPLES[name](tmp_path)
