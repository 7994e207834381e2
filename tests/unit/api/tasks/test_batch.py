"""The definition of batch tasks: their options, and the signature of one job."""

import pickle
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Optional

import pytest

import zhero
from zhero._api.tasks.template import definition_of


@dataclass
class Document:
    tenant: str


Documents = list[Document]


@zhero.batch
async def index(documents: list[Document]) -> None: ...


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"size": 0}, "size=0: expected the number"),
        ({"size": True}, "size=True"),
        ({"size": 10_001}, "from 1 to 10000"),
        ({"wait": -1}, "wait=-1"),
        ({"wait": None}, "wait=None"),
        ({"wait": "2d"}, "at most one day"),
        ({"key": 7}, "key=7"),
        ({"key": index.__wrapped__}, "not a coroutine function"),
        ({"key": "tennant"}, "did you mean 'tenant'"),
        ({"sise": 5}, "did you mean size"),
        ({"scope": "all"}, "scope='all' cannot work for a batch task"),
        ({"in_order": True}, "in_order=True cannot work"),
        ({"delivery": "at_most_once"}, "delivery='at_most_once' cannot work"),
        ({"cron": "@daily"}, "cron='@daily' cannot work"),
        ({"frequency": "1h"}, "frequency='1h' cannot work"),
        ({"limits": [zhero.Limit("line", in_order=True)]}, "in_order=True of the limit 'line' cannot work"),
        ({"unique": "tenant"}, "no parameter 'tenant'"),
    ],
)
def test_wrong_option_is_refused_by_name(options, message):
    with pytest.raises(zhero.TaskInvalid, match=message):
        zhero.batch(**options)(index.__wrapped__)


class Store:
    def save(self, rows: list[int]) -> None: ...


def no_items(): ...
def one_item(document: Document): ...
def limited_list(numbers: Annotated[list[int], zhero.Limit(running=1)]): ...
def two_lists(documents: list[Document], names: list[str]): ...


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (no_items, "receives a list of items"),
        (one_item, r"write `list\[...\]` in place of .*Document"),
        (limited_list, "belongs inside the list"),
        (two_lists, "argument 'names' is missing: put the value into the item"),
        (Store.save, "decorate the method of an object"),
        (index, "in place of @zhero.task"),
        (100, "pass options as keyword arguments"),
    ],
)
def test_function_that_cannot_take_a_list_is_refused(function, message):
    with pytest.raises(zhero.TaskInvalid, match=message):
        zhero.batch(function)


@pytest.mark.parametrize(
    "hint",
    [list[Document], Sequence[Document], "Documents", "list['Document']", Annotated[list[Document], "note"]],
)
@pytest.mark.parametrize(
    "returned",
    [list[Document | Exception], Optional[list[Document]], "Sequence[Document | KeyError] | None"],  # noqa: UP045
)
def test_item_and_result_have_the_types_of_the_elements(hint, returned):
    def function(items):
        return [item if type(item) is Document else TypeError() for item in items]

    function.__annotations__ = {"items": hint, "return": returned}
    task = zhero.batch(function)
    assert task.run({"tenant": "acme"}) == Document("acme")
    assert definition_of(task).result_loader()({"tenant": "acme"}) == Document("acme")


def test_wrong_items_are_refused_before_a_node_is_needed():
    with pytest.raises(zhero.ParamsInvalid, match="item"):
        index.enqueue_soon([Document("acme")])
    with pytest.raises(zhero.ParamsInvalid, match="takes a list of items"):
        index.enqueue_many_sync({"tenant": "acme"})


@pytest.mark.parametrize(
    ("hint", "fitting", "wrong"),
    [(int, 7, "7"), (float, 7, None), (str, "a", ["a"]), (str | None, None, 7), (list[int], (1,), 1), (dict, {}, [])],
)
def test_item_of_a_wrong_built_in_type_is_refused(hint, fitting, wrong):
    def function(items): ...

    function.__annotations__ = {"items": list[hint]}
    assert zhero.batch(function).run(fitting) is None
    with pytest.raises(zhero.ParamsInvalid, match="an item must have the type"):
        zhero.batch(function).run(wrong)


def test_name_of_the_list_marks_the_item_as_sensitive():
    assert definition_of(zhero.batch(sensitive=["documents"])(index.__wrapped__)).spec.sensitive == ("item",)


def test_task_can_be_pickled_and_made_from_a_bound_method():
    assert pickle.loads(pickle.dumps(index)) is index
    assert zhero.batch(Store().save).run(7) is None
