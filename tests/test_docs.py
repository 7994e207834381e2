"""What pages say that code can check.

The tables of options and settings in the manual are those of the code, with their defaults, and links lead somewhere.
The pages for contributors, in `docs/internals/`, lead from requirements, faults and attacks to tests: every test that
they name exists, and nothing is left out. Their table of bounds has the values of the code, and all of them. The times
in `docs/hosts.md` are those of the profiles.
"""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import zhero
from zhero.core.limits import PROFILES, Limits
from zhero.settings.fields import VALIDATORS
from zhero.settings.resolve import resolve
from zhero.tasks import options
from zhero.tasks.task import Task

HERE = Path(__file__).parent
DOCS = HERE.parent / "docs"
MAP = DOCS / "internals" / "requirements.md"
FAULTS = DOCS / "internals" / "faults.md"
ATTACKS = DOCS / "internals" / "threat-model.md"
BOUNDS = DOCS / "internals" / "bounds.md"

PAGES = sorted(DOCS.rglob("*.md"))
README_MAX_LINES = 120
PAGE_MAX_LINES = 250

ROWS = [str(number) for number in (*range(1, 49), 58, 61, 62)]
TRAPS = [f"T{number}" for number in (*range(1, 34), "9b", "9c", "13b", "15b", "15c", "15d", "15e")]

SCENARIOS = [str(number) for number in range(1, 45)]
RESULTS = ("kept", "open: ", "-")

NEEDS_NO_TEST = ("rows 11 to 13",)
"""What may stand where no test is named."""


def lines_of(text: str) -> Iterator[list[str]]:
    """The cells of each line of the tables whose last column is that of the tests."""
    is_map = False
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split("|")]
        if not line.startswith("|"):
            is_map = False
        elif cells[-1] == "tests":
            is_map = True
        elif is_map and not set(cells[0]) <= set("-"):
            yield cells


def faults_of(text: str) -> list[str]:
    """What is wrong with a map: tests that there are not, and lines that name none and do not say why."""
    faults: list[str] = []
    for cells in lines_of(text):
        tests = re.findall(r"`([^`]+)`", cells[-1])
        if not [test for test in tests if test.endswith((".py", ".txt")) or "::" in test]:
            if not any(why in cells[-1] for why in NEEDS_NO_TEST):
                faults.append(f"{cells[0]}: names no test")
            continue
        faults += [f"{cells[0]}: there is no {test}" for test in tests if not exists(test)]
    return faults


def exists(test: str) -> bool:
    """Whether there is a test, or a file of tests, of this name."""
    name, _, function = test.partition("::")
    file = HERE / name
    if not file.is_file():
        return False
    if file.suffix == ".txt":
        return not function
    defined = {
        node.name
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8")))
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_")
    }
    return function in defined if function else bool(defined) or "TestCase" in file.read_text(encoding="utf-8")


# --- the manual ---------------------------------------------------------------------------------------------------


def test_no_page_is_longer_than_one_reads() -> None:
    lines = {str(page.relative_to(DOCS)): len(page.read_text(encoding="utf-8").splitlines()) for page in PAGES}
    assert {page: count for page, count in lines.items() if count > PAGE_MAX_LINES} == {}
    assert len((DOCS.parent / "README.md").read_text(encoding="utf-8").splitlines()) <= README_MAX_LINES


def test_the_manual_lists_every_page() -> None:
    text = (DOCS / "README.md").read_text(encoding="utf-8")
    assert [
        str(page) for page in PAGES if f"]({page.relative_to(DOCS)})" not in text and page.name != "README.md"
    ] == []


def test_site_navigation_lists_every_page() -> None:
    listed = re.findall(r'= "(\S+\.md)"', (DOCS.parent / "zensical.toml").read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(str(page.relative_to(DOCS)) for page in PAGES)


def test_programs_that_read_the_manual_find_the_same_pages_as_people() -> None:
    rows = re.findall(
        r"^\| (\[.+?\]\(.+?\)) \| (.*) \|$", (DOCS / "README.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    lines = (DOCS / "llms.txt").read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if line.startswith("- ")] == [f"- {page}: {what}" for page, what in rows]


def test_the_reference_has_every_public_name() -> None:
    text = (DOCS / "reference.md").read_text(encoding="utf-8")
    shown = {*re.findall(r"^::: zhero\.(\w+)$", text, re.MULTILINE), *vars(zhero.errors)}
    assert sorted(name for name in zhero.__all__ if name not in shown and name not in ("Event", "__version__")) == []


@pytest.mark.parametrize("module", ["web", "django", "fastapi", "flask", "sqlalchemy", "sentry", "opentelemetry"])
def test_reference_lists_the_names_of_each_integration(module: str) -> None:
    path = DOCS.parent / "zhero" / module
    source = (path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text(encoding="utf-8")
    (names,) = re.findall(r"^__all__ = (\[.*?\])", source, re.MULTILINE | re.DOTALL)
    listed = re.findall(rf"^::: zhero\.{module}\.(\w+)$", (DOCS / "reference.md").read_text("utf-8"), re.MULTILINE)
    assert sorted(listed) == sorted(ast.literal_eval(names))


def anchors_of(page: Path) -> set[str]:
    """What a link to a heading has after `#`."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_leads_somewhere() -> None:
    broken: list[str] = []
    for page in (*PAGES, *DOCS.parent.glob("*.md"), DOCS.parent / "bench" / "README.md"):
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", page.read_text(encoding="utf-8")):
            file, _, anchor = link.partition("#")
            target = page.parent / file if file else page
            if not target.exists() or (anchor and anchor not in anchors_of(target)):
                broken.append(f"{page.relative_to(DOCS.parent)}: {link}")
    assert broken == []


def table_of(page: str, first: str) -> dict[str, str]:
    """The second column of the tables of a page whose first column is called so, by the first."""
    found: dict[str, str] = {}
    for table in re.findall(
        rf"^\| {first} \|.*\n\|[-|]+\n((?:\|.*\n)+)", (DOCS / page).read_text("utf-8"), re.MULTILINE
    ):
        for line in table.splitlines():
            name, value = line.split("|")[1:3]
            found[name.strip().strip("`")] = value.strip().strip("`").strip('"')
    return found


def test_the_page_on_tasks_has_every_option_with_its_default() -> None:
    said = table_of("tasks.md", "option")
    assert sorted(name for name in options.NAMES if name not in said) == []
    for name, default in vars(Task).items():
        if name in options.NAMES and default not in (None, ()):
            assert said[name] == str(default), name


def test_the_page_on_settings_has_every_setting_with_its_default() -> None:
    said = table_of("settings.md", "setting")
    assert sorted(said) == sorted(VALIDATORS)
    settings = resolve()
    for name in VALIDATORS:
        default = getattr(settings, name)
        if settings.origins[name] == "default" and default and name not in ("name", "cluster"):
            assert said[name] == (f"{default:g}" if isinstance(default, float) else str(default)), name


# --- the pages for contributors -----------------------------------------------------------------------------------


@pytest.mark.parametrize("page", [MAP, FAULTS, ATTACKS], ids=lambda page: page.stem)
def test_every_test_of_the_map_exists(page: Path) -> None:
    assert faults_of(page.read_text(encoding="utf-8")) == []


def test_every_fault_is_in_its_map_with_its_last_result() -> None:
    lines = list(lines_of(FAULTS.read_text(encoding="utf-8")))
    assert [cells[0] for cells in lines] == SCENARIOS
    assert [cells[0] for cells in lines if not cells[4].startswith(RESULTS)] == []
    assert [cells[0] for cells in lines if cells[4] == "kept" and "`" not in cells[5]] == []


def test_every_requirement_and_trap_is_in_the_map() -> None:
    named = [cells[0] for cells in lines_of(MAP.read_text(encoding="utf-8"))]
    assert [row for row in (*ROWS, *TRAPS) if named.count(row) != 1] == []


def test_every_test_that_tries_the_whole_system_is_in_the_map() -> None:
    """`test_semantics.py` is there for the map alone."""
    file = HERE / "integration" / "test_semantics.py"
    names = re.findall(r"^def (test_\w+)", file.read_text(encoding="utf-8"), re.MULTILINE)
    text = MAP.read_text(encoding="utf-8")
    assert [name for name in names if f"`integration/test_semantics.py::{name}`" not in text] == []


def test_the_times_of_each_profile_are_those_that_the_page_on_hosts_tells() -> None:
    text = (DOCS / "hosts.md").read_text(encoding="utf-8")
    for name, it in PROFILES.items():
        suspect_ms = it.silence_ms + it.ping_ms
        spans_ms = (it.heartbeat_ms, it.silence_ms, suspect_ms, suspect_ms + it.suspicion_ms)
        row = " | ".join([name, *(f"{ms / 1000:g} s" for ms in spans_ms)])
        assert f"| {row} |" in text
        assert f"up to {it.suspicion_max} times as long" in " ".join(text.split())


BOUND = re.compile(r"^\| [^|]+ \| ([\d,]+)(?: (\w+))? \| `([\w.]+)` \| [^|]+ \|$", re.MULTILINE)
UNITS = {"": 1, "KiB": 1024, "MiB": 1024 * 1024, "s": 1000, "ms": 1}
NOT_FROM_OUTSIDE = {
    "core.replication.log.JOINED_MAX_COUNT",  # how its own entries are put together
    "core.replication.log.JOINED_MAX_BYTES",
    "tasks.job.BATCH_MAX_COUNT",  # that of the limits
    "codec.values._PATH_MAX_LENGTH",  # of an error about a value of the caller's own
    "codec.values._KEY_MAX_LENGTH",
    "runtime.journal.data_dir.SLOTS_MAX_COUNT",
    "cluster.project.",  # of the own project
    "cluster.secrets._SCRYPT_MAX_BYTES",
    "sentry._SLUG_MAX_LENGTH",  # Sentry's limit on a monitor name, not a bound on input
    "cli.",
    "sim.",
    "demo.",
}


def bounds_of_page() -> dict[str, int]:
    """Constant -> what the page says of it; spans in ms."""
    text = BOUNDS.read_text(encoding="utf-8")
    found = {name: int(number.replace(",", "")) * UNITS[unit] for number, unit, name in BOUND.findall(text)}
    table = text.partition("| what | bound |")[2].partition("\n\n")[0].rstrip()
    assert len(found) == table.count("\n") - 1, "a line of the table that is not understood"
    return found


def bound_in_code(name: str) -> int:
    module, _, constant = name.rpartition(".")
    if module == "core.limits.Limits":
        return int(getattr(Limits(), constant))
    value = getattr(importlib.import_module(f"zhero.{module}"), constant)
    return round(value * 1000) if constant.endswith("_S") else int(value)


def test_the_bounds_that_the_page_tells_are_those_in_the_code() -> None:
    said = bounds_of_page()
    assert said == {name: bound_in_code(name) for name in said}


def test_no_bound_of_the_code_is_missing_on_that_page() -> None:
    package = HERE.parent / "zhero"
    known = {f"core.limits.Limits.{it}" for it in Limits.__dataclass_fields__ if "_max" in it}
    for file in package.rglob("*.py"):
        module = ".".join(file.relative_to(package).with_suffix("").parts)
        names = re.findall(r"^(\w+_MAX_(?:COUNT|BYTES|LENGTH))\b.*=", file.read_text(encoding="utf-8"), re.MULTILINE)
        known |= {f"{module}.{name}" for name in names}
    said = bounds_of_page()
    assert sorted(it for it in known if it not in said and not it.startswith(tuple(NOT_FROM_OUTSIDE))) == []


@pytest.mark.parametrize(
    ("tests", "fault"),
    [
        ("`unit/test_clock.py::test_nothing_of_the_kind`", "there is no unit/test_clock.py::test_nothing_of_the_kind"),
        ("`unit/test_of_nothing.py`", "there is no unit/test_of_nothing.py"),
        ("`conversations/nothing.txt`", "there is no conversations/nothing.txt"),
        ("`conversations/all.txt` `conversations/al.txt`", "there is no conversations/al.txt"),
        ("`unit/test_clock.py::real_clock`", "there is no unit/test_clock.py::real_clock"),
        ("later", "names no test"),
        ("", "names no test"),
    ],
)
def test_a_map_that_leads_nowhere_is_noticed(tests: str, fault: str) -> None:
    text = f"| row | what | tests |\n|---|---|---|\n| 7 | it works | {tests} |\n"
    assert faults_of(text) == [f"7: {fault}"]
