"""The demo's work: count the lines, functions, classes and branches of source files, and merge the counts.

This module does not use zhero. All values are plain dicts, tuples and lists, so that they can be job arguments and
results. With the same Python version, the same bytes give equal counts in any process and in any order.

A *branch* is a point where control flow forks: `if`, `elif`, `for`, `while`, `except`, `case`, a conditional
expression, each `for` and `if` of a comprehension, and each `and` and `or`. A function's count includes its lambdas,
decorators and default values, but not its nested functions, which are counted separately.

A file that does not parse is a valid result: the standard library contains deliberately broken files that test its
parser.
"""

import ast
import heapq
import os
import sysconfig
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypedDict

SOURCES_MAX_COUNT = 1_800
MOST_BRANCHING_COUNT = 10
"""The length of the demo's ranking of functions by their number of branches.

Each file has its own ranking of this length, because all the top functions could be in one file.
"""

SKIPPED_FOLDERS = frozenset(("site-packages", "dist-packages", "__pycache__"))

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_BRANCH_NODES = (ast.If, ast.For, ast.AsyncFor, ast.While, ast.IfExp, ast.ExceptHandler, ast.match_case)
_LEAVES = (ast.Name, ast.Constant, ast.expr_context, ast.operator, ast.cmpop)
"""The AST node types that the analysis skips, because they contain nothing to count.

More than half of all AST nodes have one of these types.
"""


class FileCounts(TypedDict):
    """The numbers of bytes, lines, functions, classes and branches in one source file.

    Attributes:
        most_branching: The branch count, qualified name and line of the functions with the most branches, in order.
        problem: Why the file could not be read or parsed, or None. If set, the counts that need parsing are 0.
    """

    bytes: int
    lines: int
    functions: int
    classes: int
    branches: int
    most_branching: list[tuple[int, str, int]]
    problem: str | None


class TotalCounts(TypedDict):
    """The total numbers of bytes, lines, functions, classes and branches in all source files.

    Attributes:
        not_parsed: The path and error of each file that could not be parsed, sorted by path.
        most_branching: The branch count, path, qualified name and line of the functions with the most branches.
    """

    files: int
    bytes: int
    lines: int
    functions: int
    classes: int
    branches: int
    not_parsed: list[tuple[str, str]]
    most_branching: list[tuple[int, str, str, int]]


# --- finding files ----------------------------------------------------------------------------------------------------


def standard_library() -> Path:
    return Path(sysconfig.get_path("stdlib"))


def list_sources(root: Path, limit: int = SOURCES_MAX_COUNT) -> list[str]:
    """Return the first `limit` source files under `root` as sorted relative paths, excluding installed packages."""
    found: list[str] = []
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = [name for name in subfolders if name not in SKIPPED_FOLDERS]
        found += [Path(folder, name).relative_to(root).as_posix() for name in files if name.endswith(".py")]
    return sorted(found)[:limit]


# --- one file -----------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class _FunctionScope:
    """A function and its branch count. The module's top level is a scope with an empty name."""

    name: str
    line: int
    branches: int = 0


@dataclass(slots=True)
class _WalkResult:
    scopes: list[_FunctionScope] = field(default_factory=list[_FunctionScope])
    classes: int = 0


def analyse_file(root: Path, path: str) -> FileCounts:
    """Read and analyze the file at `path`, which is relative to `root`."""
    try:
        source = (root / path).read_bytes()
    except OSError as error:
        return _unparsed_counts(b"", error)
    return analyse_source(source)


def analyse_source(source: bytes) -> FileCounts:
    """Analyze the contents of a source file, honoring its encoding declaration."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # warnings about the analyzed files do not concern the demo
            tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError) as error:  # the last two mean excessive nesting
        return _unparsed_counts(source, error)
    found = _walk(tree)
    module, functions = found.scopes[0], found.scopes[1:]
    return {
        "bytes": len(source),
        "lines": len(source.splitlines()),
        "functions": len(functions),
        "classes": found.classes,
        "branches": module.branches + sum(item.branches for item in functions),
        "most_branching": heapq.nsmallest(
            MOST_BRANCHING_COUNT,
            [(item.branches, item.name, item.line) for item in functions],
            key=lambda item: (-item[0], item[2], item[1]),
        ),
        "problem": None,
    }


def _unparsed_counts(source: bytes, error: Exception) -> FileCounts:
    return {
        "bytes": len(source),
        "lines": len(source.splitlines()),
        "functions": 0,
        "classes": 0,
        "branches": 0,
        "most_branching": [],
        "problem": f"{type(error).__name__}: {error}",
    }


def _walk(tree: ast.Module) -> _WalkResult:
    """Count the module's classes, and the branches of each function. Avoid recursion, since trees can be very deep."""
    module = _FunctionScope("", 0)
    found = _WalkResult([module])
    stack: list[tuple[ast.AST, _FunctionScope, str]] = [(tree, module, "")]
    while stack:
        node, scope, prefix = stack.pop()
        if isinstance(node, _FUNCTIONS):
            scope = _FunctionScope(prefix + node.name, node.lineno)
            found.scopes.append(scope)
            prefix = f"{scope.name}."
        elif isinstance(node, ast.ClassDef):
            found.classes += 1
            prefix = f"{prefix}{node.name}."
        elif isinstance(node, _BRANCH_NODES):
            scope.branches += 1
        elif isinstance(node, ast.BoolOp):
            scope.branches += len(node.values) - 1
        elif isinstance(node, ast.comprehension):
            scope.branches += 1 + len(node.ifs)
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, _LEAVES):
                stack.append((child, scope, prefix))
    return found


# --- all files ----------------------------------------------------------------------------------------------------


def analyse_all(root: Path, paths: Iterable[str], on_file_done: Callable[[], object]) -> dict[str, FileCounts]:
    """Analyze the files one after another in this process, and return their counts by path."""
    counts: dict[str, FileCounts] = {}
    for path in paths:
        counts[path] = analyse_file(root, path)
        on_file_done()
    return counts


def merge(counts: Mapping[str, FileCounts]) -> TotalCounts:
    """Merge the counts of all files, keyed by path. The result does not depend on their order."""
    named = [(item[0], path, *item[1:]) for path, found in counts.items() for item in found["most_branching"]]
    problems = [(path, found["problem"]) for path, found in sorted(counts.items())]
    return {
        "files": len(counts),
        "bytes": sum(item["bytes"] for item in counts.values()),
        "lines": sum(item["lines"] for item in counts.values()),
        "functions": sum(item["functions"] for item in counts.values()),
        "classes": sum(item["classes"] for item in counts.values()),
        "branches": sum(item["branches"] for item in counts.values()),
        "not_parsed": [(path, problem) for path, problem in problems if problem is not None],
        "most_branching": heapq.nsmallest(
            MOST_BRANCHING_COUNT, named, key=lambda item: (-item[0], item[1], item[3], item[2])
        ),
    }
