"""Generate tables and keyword lists from the declarations in the code: `python -m tests.reference_tables`.

A table in `docs/` is between the comments `<!-- generated: NAME -->` and `<!-- end -->`. A list of keywords
in the source, which editors and type checkers need spelled out, is between `# generated: NAME` and `# end`. Both are
committed, and `test_docs.py` fails if one is outdated.
"""

from __future__ import annotations

import argparse
import ast
import asyncio
import inspect
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import get_args, get_type_hints
from unittest.mock import patch

import zhero
from tests.api_reference import docstrings, public_names
from tests.support.docstrings import attributes_of, source_of
from zhero._api.tasks.batch_options import REFUSED_OPTIONS
from zhero._api.tasks.job_options import JOB_OPTION_NAMES
from zhero._api.tasks.task import OPTIONS
from zhero._cli.parser import build_parser, commands_of
from zhero._dashboard.actions import ACTIONS
from zhero._dashboard.metrics import render_metrics
from zhero._dashboard.screens import SCREENS
from zhero._dashboard.site import Dashboard
from zhero._runtime.settings.settings import SETTINGS
from zhero._system.integrations import LOWEST_VERSIONS
from zhero.testing import TestNode

DOCS = Path(__file__).parents[1] / "docs"
MODULES_WITH_KEYWORDS = (
    "zhero._api.tasks.decorator",
    "zhero._api.tasks.batch",
    "zhero._api.node.node",
    "zhero._api.hosting.keywords",
)
GENERATED_KEYWORDS = re.compile(r"^(( +)# generated: ([\w ]+)\n).*?^( +# end)$", re.DOTALL | re.MULTILINE)
GENERATED = re.compile(r"(<!-- generated: ([\w ]+) -->\n).*?(<!-- end -->)", re.DOTALL)
FILTERS = ("--queue", "--tag", "--param")

# These defaults are computed when a task or a node is created, so their declarations have only a placeholder.
COMPUTED_OPTION_DEFAULTS = {
    "name": "the function's name",
    "description": "from the docstring",
    "backoff": f"`{zhero.Backoff().first_ms / 1000:g}`",
}
COMPUTED_SETTING_DEFAULTS = {
    "name": "the host name and process id",
    "tasks": "none; `tasks` for `zhero run`",
    "cluster": "[derived from the project](#the-cluster-name)",
    "data_dir": "`auto`; `none` in tests",
    "durable_disk": "true with a journal and without `join`",
    "max_bytes": "1 GiB, or [less under a memory limit](../production/scaling.md)",
    "history_bytes": "256 MiB, or a quarter of a smaller volume",
    "nodes_per_host": '`"unlimited"`',
    "solo_after": "`5`; `30` with `join`",
    "drain_timeout": "`25`; `1` under a development server",
    "durability": '`"auto"`; `"process"` in tests and development servers',
    "runtime_dir": "a private directory",
    "secret": "generated",
}


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    header, *body = ("| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in (headings, *rows))
    return "\n".join([header, "|---" * len(headings) + "|", *body])


def code(*names: str) -> str:
    return ", ".join(f"`{name}`" for name in names)


def descriptions_in(documented: object) -> dict[str, str]:
    """Return the text of each indented `name: text` entry in a docstring."""
    entries = re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", inspect.getdoc(documented) or "", re.MULTILINE)
    return {name: " ".join(text.split()) for name, text in entries}


def format_default(value: object) -> str:
    if value in (None, (), {}):
        return "none"
    return code(f'"{value}"' if isinstance(value, str) else str(value).removesuffix(".0"))


def task_options() -> str:
    texts = {name: text for name, (_, text) in attributes_of("zhero._api.tasks.task", "Task").items()}
    rows = [
        (code(name), COMPUTED_OPTION_DEFAULTS.get(name) or format_default(getattr(zhero.Task, name)), texts[name])
        for name in sorted(OPTIONS.names)
    ]
    return table(("option", "default", "meaning"), rows)


def option_keywords() -> Iterator[str]:
    """Yield the keyword parameters of `zhero.task`, except `scope`, by which its overloads differ."""
    for name, (annotation, _) in attributes_of("zhero._api.tasks.task", "Task").items():
        if name in OPTIONS.names and name != "scope":
            match annotation:
                case ast.Subscript(slice=ast.Tuple([declared, _])):
                    hint = declared.value if isinstance(declared, ast.Constant) else ast.unparse(declared)
                case _:
                    raise AssertionError(f"{name} is not declared as Annotated[type, Option(...)]")
            default = repr(getattr(zhero.Task, name)).replace("'", '"') if hasattr(zhero.Task, name) else "..."
            yield f"{name}: {hint} = {default},"


def job_options() -> str:
    texts = descriptions_in(zhero.Task.options)
    return table(("option", "meaning"), [(code(name), texts[name]) for name in JOB_OPTION_NAMES])


def settings() -> str:
    rows = [
        (code(name), COMPUTED_SETTING_DEFAULTS.get(name) or format_default(setting.default), setting.description)
        for name, setting in SETTINGS.items()
    ]
    return table(("setting", "default", "meaning"), rows)


def setting_keys() -> list[str]:
    """Return the name and the type of each keyword argument of `Node` that is a setting."""
    return [f"{name}: {setting.kind.annotation} | None" for name, setting in SETTINGS.items() if name != "tasks"]


def setting_parameters() -> list[str]:
    return [f"{key} = None," for key in setting_keys()]


def events() -> str:
    parts: list[str] = []
    for event in (zhero.JobEvent, zhero.TaskEvent, zhero.MemberEvent, zhero.NodeEvent):
        docstring = inspect.getdoc(event) or ""
        attributes = [name for name in descriptions_in(event) if name != "kind"]
        parts += [
            f"## `{event.__name__}`",
            f"{docstring.partition('\n\nAttributes:')[0]} Attributes: {code(*attributes)}.",
            table(("kind", "meaning"), event_kinds(docstring, get_args(get_type_hints(event)["kind"]))),
        ]
    return "\n\n".join(parts)


def event_kinds(docstring: str, kinds: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield a row for each item of the docstring's list. An item that begins with no kind covers the remaining ones."""
    remaining = list(kinds)
    for label, text in re.findall(r'^ {8}- ("[\w", ]+": )?(.*(?:\n {10}.*)*)', docstring, re.MULTILINE):
        named = re.findall(r"\w+", label) or remaining
        remaining = [kind for kind in remaining if kind not in named]
        yield code(*named), " ".join(text.split())
    assert not remaining, f"the docstring does not describe the events {remaining}"


async def scrape() -> str:
    """Return the metrics of a node that has run one job, so that they have samples with all their labels."""

    @zhero.task
    async def example() -> None: ...

    async with TestNode([example]) as node:
        await example.on(node).enqueue()
        await node.advance()
        status = replace(await node.status(), outboxes=(zhero.OutboxView("default", 0),))
        with patch("zhero._dashboard.metrics.complete_status", return_value=status):  # A test node bypasses outboxes.
            return await render_metrics(node)


def metrics() -> str:
    rows = []
    for name, text, kind, sample in re.findall(r"# HELP (\w+) (.*)\n# TYPE \w+ (\w+)\n(\w.*)?", asyncio.run(scrape())):
        assert sample, f"{name} has no sample that shows its labels"
        labels = [label for label in re.findall(r'(\w+)="', sample) if label != "le"]
        rows.append((code(name), kind, code(*labels), f"{text}."))
    return table(("metric", "type", "labels", "meaning"), rows)


def commands() -> str:
    parsers = commands_of(build_parser(zhero.__version__))
    arguments = {name: list(arguments_of(parser)) for name, parser in parsers.items()}
    counts = Counter(row for rows in arguments.values() for row in rows)
    common = [row for row, count in counts.items() if count > len(parsers) / 2]
    rows = []
    for name, parser in parsers.items():
        own = [spelling for spelling, text in arguments[name] if (spelling, text) not in common]
        flags = [spelling for spelling in own if spelling.startswith("-")]
        usage = " ".join([name, *(spelling for spelling in own if spelling not in flags)])
        options = code(*flags)
        if {*FILTERS} <= {*flags}:
            options = ", ".join(filter(None, ["filters", code(*(flag for flag in flags if flag not in FILTERS))]))
        rows.append((code(usage), parser.description or "", options))
    shared = f"The filters are {code(*FILTERS)}. "
    shared += f"The commands that connect to a cluster also accept {code(*(spelling for spelling, _ in common))}."
    return f"{table(('command', 'purpose', 'options'), rows)}\n\n{shared}"


def arguments_of(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the spelling and the help text of each argument."""
    for action in parser._actions:
        if action.dest == "help" or action.help == argparse.SUPPRESS:
            continue
        name = str(action.metavar or action.dest.upper())
        positional = name if action.required else f"[{name}]"
        yield action.option_strings[-1] if action.option_strings else positional, action.help or ""


def dashboard_routes() -> set[tuple[str, str]]:
    """Return the method and the path of each route of the dashboard, apart from its static files."""
    router = inspect.getsource(Dashboard._route)
    fixed = re.findall(r'(?:is_read|method == "(\w+)") and request.path == "(/\w*)"', router)
    assert len(fixed) == router.count("request.path =="), "Dashboard._route has a route in an unknown form"
    return {
        *((method or "GET", path) for method, path in fixed),
        *(("GET", f"/api/{name}") for name in SCREENS),
        *(("POST", f"/api/{name}") for name in ACTIONS),
    }


def lowest_versions() -> str:
    return table(("library", "lowest version"), [(f"`{name}`", version) for name, version in LOWEST_VERSIONS.items()])


TABLES = {
    "lowest versions": lowest_versions,
    "task options": task_options,
    "job options": job_options,
    "settings": settings,
    "events": events,
    "metrics": metrics,
    "commands": commands,
    "public names": public_names,
    "docstrings": docstrings,
}


def batch_option_keywords() -> list[str]:
    return [line for line in option_keywords() if line.partition(":")[0] not in REFUSED_OPTIONS]


KEYWORDS = {
    "option keywords": option_keywords,
    "batch option keywords": batch_option_keywords,
    "setting parameters": setting_parameters,
    "setting keys": setting_keys,
}


def with_tables(text: str) -> str:
    return GENERATED.sub(lambda found: f"{found[1]}\n{TABLES[found[2]]()}\n\n{found[3]}", text)


def with_keywords(text: str) -> str:
    def replace_list(found: re.Match[str]) -> str:
        start, indentation, name, end = found.groups()
        return start + "".join(f"{indentation}{line}\n" for line in KEYWORDS[name]()) + end

    return GENERATED_KEYWORDS.sub(replace_list, text)


def outdated_pages() -> Iterator[tuple[Path, str]]:
    """Yield each page or module whose generated parts differ from the code, with the text that it should have."""
    for file in (*map(source_of, MODULES_WITH_KEYWORDS), *sorted(DOCS.rglob("*.md"))):
        text = file.read_text(encoding="utf-8")
        current = with_tables(text) if file.suffix == ".md" else with_keywords(text)
        if current != text:
            yield file, current


if __name__ == "__main__":
    for page, text in outdated_pages():
        page.write_text(text, encoding="utf-8")
        print("updated", page.name)
