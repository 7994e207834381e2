"""Check the documentation against the code.

In the manual, the generated tables, commands, routes and profiles must match the code, and every link must resolve. In
`docs/internals/`, every file that a page names must exist. Every limit in the code has a docstring.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from tests.reference_tables import dashboard_routes, descriptions_in, outdated_pages
from tests.support.docstrings import definition_of
from zhero._cli.parser import build_parser, commands_of, options_of
from zhero._model.schema.limits import PROFILES, Limits

TESTS = Path(__file__).parent
DOCS = TESTS.parent / "docs"
README = DOCS.parent / "README.md"

PAGES = sorted(DOCS.rglob("*.md"))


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
    listed = re.findall(r"`(GET|POST) (/[\w/-]*)`", (DOCS / "production/dashboard.md").read_text(encoding="utf-8"))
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


def test_every_file_that_a_page_for_contributors_names_exists() -> None:
    files = [
        f"/{file.relative_to(DOCS.parent)}"
        for root in ("zhero", "tests", "bench")
        for file in (DOCS.parent / root).rglob("*.py")
    ]
    pages = [*DOCS.glob("internals/*.md"), DOCS.parent / "CONTRIBUTING.md", DOCS.parent / "bench/performance.md"]
    named = [(page, name) for page in pages for name in re.findall(r"`([\w/]+\.py)`", page.read_text(encoding="utf-8"))]
    assert named
    assert [
        f"{page.name}: {name}" for page, name in named if not any(file.endswith(f"/{name}") for file in files)
    ] == []


def test_manual_shows_the_correct_heartbeat_timings_for_each_network_profile() -> None:
    text = (DOCS / "production/hosts.md").read_text(encoding="utf-8")
    for name, profile in PROFILES.items():
        suspect_ms = profile.silence_ms + profile.ping_ms
        times_ms = (profile.heartbeat_ms, profile.silence_ms, suspect_ms, suspect_ms + profile.suspicion_ms)
        row = " | ".join([name, *(f"{ms / 1000:g} s" for ms in times_ms)])
        assert f"| {row} |" in text
        assert f"up to {profile.suspicion_max} times as long" in " ".join(text.split())


UNLISTED_BOUNDS = {
    # batching of the node's own work
    "_core.dispatch.primary.balancing.LEAD_MAX_COUNT",
    "_api.tasks.enqueue.BATCH_MAX_COUNT",  # equal to `Limits.batch_max_count`
    "_api.tasks.dynamic_schedules.plan.RETRY_MAX_COUNT",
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
"""Prefixes of the constants that need no docstring, because they limit no external input."""


def test_every_size_or_count_limit_in_the_code_is_documented() -> None:
    package = TESTS.parent / "zhero"
    fields = Limits.__dataclass_fields__.keys() - descriptions_in(Limits).keys()
    without_docstring = {f"_model.schema.limits.Limits.{field}" for field in fields if "_max" in field}
    for file in package.rglob("*.py"):
        module = ".".join(file.relative_to(package).with_suffix("").parts)
        names = re.findall(r"^(\w+_MAX_(?:COUNT|BYTES|LENGTH))\b.*=", file.read_text(encoding="utf-8"), re.MULTILINE)
        without_docstring |= {f"{module}.{name}" for name in names if not definition_of(f"zhero.{module}", name)[1]}
    missing = [name for name in without_docstring if not name.startswith(tuple(UNLISTED_BOUNDS))]
    assert sorted(missing) == []
