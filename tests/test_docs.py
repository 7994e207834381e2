"""Check the documentation against the code.

In the manual, the generated tables, commands, routes and profiles must match the code, and every link must resolve. In
`docs/internals/`, every test that a page names must exist, and every limit in `bounds.md` must have its value.
"""

from __future__ import annotations

import importlib
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.reference_tables import dashboard_routes, descriptions_in, outdated_pages
from tests.support.docstrings import definition_of
from zhero._cli.parser import build_parser, commands_of, options_of
from zhero._model.schema.limits import PROFILES, Limits

TESTS = Path(__file__).parent
DOCS = TESTS.parent / "docs"
README = DOCS.parent / "README.md"
REQUIREMENTS = DOCS / "internals" / "requirements.md"
FAULTS = DOCS / "internals" / "faults.md"
THREAT_MODEL = DOCS / "internals" / "threat-model.md"
BOUNDS = DOCS / "internals" / "bounds.md"

PAGES = sorted(DOCS.rglob("*.md"))

REQUIREMENT_IDS = [str(number) for number in (*range(1, 49), 58, 61, 62)]
PITFALL_IDS = [f"T{number}" for number in (*range(1, 34), "9b", "9c", "13b", "15b", "15c", "15d", "15e")]

CROSS_REFERENCES = ("rows 11 to 13",)
"""Text that a row may contain instead of the name of a test."""


def rows_with_tests(text: str) -> Iterator[list[str]]:
    """Yield the cells of each row of the tables whose last column is headed "tests"."""
    has_tests_column = False
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip().strip("|").split("|")]
        if not line.startswith("|"):
            has_tests_column = False
        elif cells[-1] == "tests":
            has_tests_column = True
        elif has_tests_column and not set(cells[0]) <= set("-"):
            yield cells


def find_broken_rows(text: str) -> list[str]:
    """Return a message for each test that a table names but that does not exist, and for each row without a test."""
    problems: list[str] = []
    for cells in rows_with_tests(text):
        tests = re.findall(r"`([^`]+)`", cells[-1])
        if not [test for test in tests if test.endswith((".py", ".txt")) or "::" in test]:
            if not any(reference in cells[-1] for reference in CROSS_REFERENCES):
                problems.append(f"{cells[0]}: names no test")
            continue
        problems += [f"{cells[0]}: there is no {test}" for test in tests if not exists(test)]
    return problems


def named_test_files(text: str) -> list[str]:
    """Return the test files that a text names in backticks, relative to `tests/`."""
    return re.findall(r"`(?:tests/)?((?:\w+/)*test_\w+\.py)`", text)


def exists(test: str) -> bool:
    """Return whether a test id (`file::function`), a test file or a transcript exists under `tests/`."""
    name, _, function = test.partition("::")
    file = TESTS / name
    if not file.is_file():
        return False
    if file.suffix == ".txt":
        return not function
    source = file.read_text(encoding="utf-8")
    defined = re.findall(r"(?m)^(?:async )?def (test_\w+)\(", source)
    return function in defined if function else bool(defined) or "TestCase" in source


# --- the manual ---------------------------------------------------------------------------------------------------


def test_manual_index_lists_every_page() -> None:
    text = (DOCS / "README.md").read_text(encoding="utf-8")
    assert [
        str(page) for page in PAGES if f"]({page.relative_to(DOCS)})" not in text and page.name != "README.md"
    ] == []


def test_site_navigation_lists_every_page() -> None:
    listed = re.findall(r'= "(\S+\.md)"', (DOCS.parent / "zensical.toml").read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(str(page.relative_to(DOCS)) for page in PAGES)


def test_llms_txt_matches_the_manual_index() -> None:
    rows = re.findall(
        r"^\| (\[.+?\]\(.+?\)) \| (.*) \|$", (DOCS / "README.md").read_text(encoding="utf-8"), re.MULTILINE
    )
    lines = (DOCS / "llms.txt").read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if line.startswith("- ")] == [f"- {page}: {topics}" for page, topics in rows]


def anchors_of(page: Path) -> set[str]:
    """Return the link anchors of a page's headings."""
    headings = re.findall(r"^#+ (.*)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_every_link_resolves() -> None:
    broken: list[str] = []
    readmes = [DOCS.parent / folder / "README.md" for folder in ("bench", "examples")]
    for page in (*PAGES, *DOCS.parent.glob("*.md"), *readmes):
        for link in re.findall(r"\]\((?!https?:)([^)]+)\)", page.read_text(encoding="utf-8")):
            file, _, anchor = link.partition("#")
            target = page.parent / file if file else page
            if not target.exists() or (anchor and anchor not in anchors_of(target)):
                broken.append(f"{page.relative_to(DOCS.parent)}: {link}")
    assert broken == []


def test_generated_tables_match_the_code() -> None:
    assert [page.name for page, _ in outdated_pages()] == [], "run `python -m tests.reference_tables`"


def commands_in_blocks(text: str) -> Iterator[list[str]]:
    """Yield the arguments of each `zhero` command in the `sh` and `console` blocks, without comments or redirection."""
    for block in re.findall(r"^```(?:sh|console)\n(.*?)^```$", text, re.DOTALL | re.MULTILINE):
        for line in re.findall(r"^(?:\$ )?(?:\w+=\S+ )*zhero (.*)", block.replace("\\\n", ""), re.MULTILINE):
            yield shlex.split(re.split(r" [>|&]", line)[0], comments=True)


def test_parser_accepts_every_command_in_a_code_block() -> None:
    """`integration/test_manual.py` also runs the `sh` blocks, but it is slow and skips the `console` blocks."""
    parser = build_parser("")
    texts = {page: page.read_text(encoding="utf-8") for page in (*PAGES, README)}
    commands = [(page, argv) for page, text in texts.items() for argv in commands_in_blocks(text)]
    assert commands
    refused: list[str] = []
    for page, argv in commands:
        try:
            parser.parse_command(argv)
        except SystemExit:
            refused.append(f"{page.name}: zhero {shlex.join(argv)}")
    assert refused == []


def test_every_command_and_option_that_a_sentence_names_exists() -> None:
    """A sentence may leave out required arguments, as in `zhero retry`, so these commands are not parsed."""
    options = {name: options_of(parser) for name, parser in commands_of(build_parser("")).items()}
    unknown = [
        f"{page.name}: zhero {name}{rest}"
        for page in (*PAGES, README)
        for name, rest in re.findall(r"`zhero ([a-z][\w-]*)([^`]*)`", page.read_text(encoding="utf-8"))
        if name not in options or not set(re.findall(r"(?<=\s)--[\w-]+", rest)) <= set(options[name])
    ]
    assert unknown == []


def test_reference_lists_every_route_of_the_dashboard() -> None:
    listed = re.findall(r"`(GET|POST) (/[\w/-]*)`", (DOCS / "reference/http.md").read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(dashboard_routes())


def test_every_page_that_the_source_names_exists() -> None:
    named = [
        (file, page)
        for file in (DOCS.parent / "zhero").rglob("*.py")
        for page in re.findall(r"\bdocs/([\w/-]+\.md)", file.read_text(encoding="utf-8"))
    ]
    assert named
    assert [f"{file.name}: {page}" for file, page in named if not (DOCS / page).is_file()] == []


# --- the pages for contributors -----------------------------------------------------------------------------------


@pytest.mark.parametrize("page", [REQUIREMENTS, THREAT_MODEL], ids=lambda page: page.stem)
def test_every_test_named_in_a_documentation_table_exists(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    assert list(rows_with_tests(text))
    assert find_broken_rows(text) == []


def test_every_test_file_on_the_faults_page_exists() -> None:
    files = named_test_files(FAULTS.read_text(encoding="utf-8"))
    assert files
    assert [file for file in files if not exists(file)] == []


def test_every_section_about_fault_handling_in_the_manual_names_a_test_file() -> None:
    section = FAULTS.read_text(encoding="utf-8").partition("\n## Behaviour under faults\n")[2].partition("\n## ")[0]
    topics = section.split("\n### ")[1:]
    assert topics
    assert [topic.splitlines()[0] for topic in topics if not named_test_files(topic)] == []


def test_requirements_page_lists_each_requirement_and_known_pitfall_exactly_once() -> None:
    rows = rows_with_tests(REQUIREMENTS.read_text(encoding="utf-8"))
    listed = [row for cells in rows for row in cells[0].split(", ")]
    assert [row for row in (*REQUIREMENT_IDS, *PITFALL_IDS) if listed.count(row) != 1] == []


def test_requirements_page_names_every_test_in_the_semantics_test_file() -> None:
    """`test_semantics.py` exists only to verify the requirements, so the page must name each of its tests."""
    file = TESTS / "integration" / "test_semantics.py"
    names = re.findall(r"^def (test_\w+)", file.read_text(encoding="utf-8"), re.MULTILINE)
    text = REQUIREMENTS.read_text(encoding="utf-8")
    assert [name for name in names if f"`integration/test_semantics.py::{name}`" not in text] == []


def test_manual_shows_the_correct_heartbeat_timings_for_each_network_profile() -> None:
    text = (DOCS / "reference/cluster.md").read_text(encoding="utf-8")
    for name, profile in PROFILES.items():
        suspect_ms = profile.silence_ms + profile.ping_ms
        times_ms = (profile.heartbeat_ms, profile.silence_ms, suspect_ms, suspect_ms + profile.suspicion_ms)
        row = " | ".join([name, *(f"{ms / 1000:g} s" for ms in times_ms)])
        assert f"| {row} |" in text
        assert f"up to {profile.suspicion_max} times as long" in " ".join(text.split())


BOUND_ROW = re.compile(r"^\| [^|]+ \| ([\d,]+)(?: (\w+))? \| `([\w.]+)` \| [^|]+ \|$", re.MULTILINE)
UNITS = {"": 1, "KiB": 1024, "MiB": 1024 * 1024, "s": 1000, "ms": 1}
UNLISTED_BOUNDS = {
    # batching of the node's own work
    "_core.dispatch.primary.balancing.LEAD_MAX_COUNT",
    "_api.tasks.enqueue.BATCH_MAX_COUNT",  # equal to `Limits.batch_max_count`
    "_api.tasks.dynamic_schedules.requests.RETRY_MAX_COUNT",
    # the amount of detail in error messages and views
    "_model.codec.values._KEY_MAX_LENGTH",
    "_model.codec.values._PATH_MAX_LENGTH",
    "sentry._SLUG_MAX_LENGTH",  # Sentry's limit on a monitor name
    # the application's own files and settings
    "_runtime.discovery.secrets._SCRYPT_MAX_BYTES",
    "_runtime.storage.journal.data_dir.SLOTS_MAX_COUNT",
    # tools
    "_cli.",
    "testing.EVENTS_MAX_COUNT",
}
"""Prefixes of the constants that need no docstring and no row in `bounds.md`, because they limit no external input."""


def documented_bounds() -> dict[str, int]:
    """Return the value of each constant according to `bounds.md`, with durations in milliseconds."""
    text = BOUNDS.read_text(encoding="utf-8")
    found = {name: int(number.replace(",", "")) * UNITS[unit] for number, unit, name in BOUND_ROW.findall(text)}
    rows = [line for line in text.splitlines() if line.startswith("| ") and not line.startswith("| resource |")]
    assert len(found) == len(rows), "bounds.md has a row that is duplicated or cannot be parsed"
    return found


def bound_in_code(name: str) -> int:
    module, _, constant = name.rpartition(".")
    if module == "_model.schema.limits.Limits":
        return int(getattr(Limits(), constant))
    value = getattr(importlib.import_module(f"zhero.{module}"), constant)
    return round(value * 1000) if constant.endswith("_S") else int(value)


def test_documented_bounds_match_the_code() -> None:
    documented = documented_bounds()
    assert documented == {name: bound_in_code(name) for name in documented}


def test_every_size_or_count_limit_in_the_code_is_documented() -> None:
    package = TESTS.parent / "zhero"
    fields = Limits.__dataclass_fields__.keys() - descriptions_in(Limits).keys()
    without_docstring = {f"_model.schema.limits.Limits.{field}" for field in fields if "_max" in field}
    for file in package.rglob("*.py"):
        module = ".".join(file.relative_to(package).with_suffix("").parts)
        names = re.findall(r"^(\w+_MAX_(?:COUNT|BYTES|LENGTH))\b.*=", file.read_text(encoding="utf-8"), re.MULTILINE)
        without_docstring |= {f"{module}.{name}" for name in names if not definition_of(f"zhero.{module}", name)[1]}
    documented = documented_bounds()
    missing = [name for name in without_docstring - documented.keys() if not name.startswith(tuple(UNLISTED_BOUNDS))]
    assert sorted(missing) == []


@pytest.mark.parametrize(
    ("tests", "problem"),
    [
        ("`unit/runtime/test_clock.py::test_missing`", "there is no unit/runtime/test_clock.py::test_missing"),
        ("`unit/test_missing.py`", "there is no unit/test_missing.py"),
        ("`conversations/missing.txt`", "there is no conversations/missing.txt"),
        ("`conversations/all.txt` `conversations/al.txt`", "there is no conversations/al.txt"),
        ("`unit/runtime/test_clock.py::real_clock`", "there is no unit/runtime/test_clock.py::real_clock"),
        ("later", "names no test"),
        ("", "names no test"),
    ],
)
def test_documentation_table_row_that_names_no_existing_test_is_reported(tests: str, problem: str) -> None:
    text = f"| row | what | tests |\n|---|---|---|\n| 7 | it works | {tests} |\n"
    assert find_broken_rows(text) == [f"7: {problem}"]
