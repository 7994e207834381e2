"""Read docstrings from the source of zhero. This needs no framework to be imported, and also works for constants."""

from __future__ import annotations

import ast
from functools import cache
from importlib.util import resolve_name
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).parents[2]


def source_of(module: str) -> Path:
    path = ROOT.joinpath(*module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def _parse(module: str) -> ast.Module:
    return ast.parse(source_of(module).read_text(encoding="utf-8"))


def exports_of(module: str) -> list[str]:
    """Return the names in a module's `__all__`."""
    for statement in _parse(module).body:
        match statement:
            case ast.Assign(targets=[ast.Name("__all__")], value=names):
                return ast.literal_eval(names)
    raise LookupError(f"{module} has no __all__")


def definition_of(module: str, name: str) -> tuple[str, str]:
    """Return the module that defines a name, following imports, and the name's docstring, which may be empty."""
    body = _parse(module).body
    # The search runs backwards, because the implementation of a function follows its overloads.
    for statement, following in reversed(list(pairwise([*body, None]))):
        match statement:
            case ast.ClassDef() | ast.FunctionDef() | ast.AsyncFunctionDef() if statement.name == name:
                return module, ast.get_docstring(statement) or ""
            case ast.Assign(targets=[ast.Name(target)]) | ast.AnnAssign(target=ast.Name(target)) if target == name:
                match following:
                    case ast.Expr(ast.Constant(str(docstring))):
                        return module, docstring
                return module, ""
    package = module if source_of(module).name == "__init__.py" else module.rpartition(".")[0]
    for node in ast.walk(_parse(module)):
        if isinstance(node, ast.ImportFrom) and name in (alias.name for alias in node.names):
            return definition_of(resolve_name("." * node.level + (node.module or ""), package), name)
    raise LookupError(f"{module} has no {name}")


def attributes_of(module: str, class_name: str) -> dict[str, tuple[ast.expr, str]]:
    """Return the annotation and the docstring, on one line, of each documented attribute of a class."""
    (body,) = [item.body for item in _parse(module).body if isinstance(item, ast.ClassDef) and item.name == class_name]
    attributes: dict[str, tuple[ast.expr, str]] = {}
    for pair in pairwise(body):
        match pair:
            case ast.AnnAssign(target=ast.Name(name), annotation=annotation), ast.Expr(ast.Constant(str(docstring))):
                attributes[name] = annotation, " ".join(docstring.split())
    return attributes
