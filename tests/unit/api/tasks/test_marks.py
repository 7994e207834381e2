"""The marks that the names and annotations of a task imply."""

from __future__ import annotations

from typing import Annotated, Any, NamedTuple

import pytest
from pydantic import BaseModel, Field, RootModel, SecretStr, model_serializer

import zhero
from zhero._api.tasks.template import definition_of


class Tree(BaseModel):
    children: list[Tree]
    pin: SecretStr | None = Field(alias="PIN")


class Pair(NamedTuple):
    user: str
    pin: SecretStr


class Packed(BaseModel):
    pin: SecretStr

    @model_serializer
    def pack(self) -> list[str]:
        return [self.pin.get_secret_value()]


@pytest.mark.parametrize(
    ("name", "hint", "marks"),
    [
        ("user", str, ()),
        ("page_token", str, ()),
        ("reset_password", bool, ()),
        ("clientSecret", str, ("clientSecret",)),
        ("value", dict[str, list[SecretStr]] | None, ("value",)),
        ("value", Tree, ("PIN", "pin")),
        ("value", Pair, ("value",)),
        ("value", RootModel[SecretStr], ("value",)),
        ("value", Packed, ("value",)),
        ("value", Annotated[Tree, zhero.Limit(running=1)], ("PIN", "pin", "value")),
    ],
    ids=range(10),
)
def test_marks_of_a_parameter(name: str, hint: Any, marks: tuple[str, ...]) -> None:
    names = {"hint": hint, "__name__": __name__}
    exec(f"def run({name}): ...\nrun.__annotations__ = {{{name!r}: hint}}", names)
    assert definition_of(zhero.task(names["run"])).spec.sensitive == marks
