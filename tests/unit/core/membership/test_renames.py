"""Combining the renames that different members announce."""

from __future__ import annotations

import pytest

from zhero._core.membership.renames import Renames, under_old_name
from zhero._model.schema.values import TaskSpec


def table(name: str, *earlier: str) -> dict[str, TaskSpec]:
    return {name: TaskSpec(name), **{old: under_old_name(TaskSpec(name), old) for old in earlier}}


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ([table("a"), table("b", "a")], {"a": "b"}),
        ([table("b", "a"), table("c", "b")], {"a": "c", "b": "c"}),
        ([table("c", "b"), table("b", "a")], {"a": "c", "b": "c"}),
        ([table("b", "a"), table("a", "b")], {"a": "b"}),
        ([{"a": TaskSpec("a", renamed_to="missing")}, {"b": TaskSpec("b", renamed_to="b")}], {}),
    ],
    ids=["once", "twice", "twice, newest first", "back", "invalid"],
)
def test_each_earlier_name_leads_to_one_current_name(
    tables: list[dict[str, TaskSpec]], expected: dict[str, str]
) -> None:
    renames = Renames()
    renames.rebuild(tables)
    assert renames.current_names == expected
