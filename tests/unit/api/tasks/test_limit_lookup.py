"""Names and keys of `set_limit` resolve to the limit and the key that the engine uses for a job."""

from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import pydantic
import pytest

import zhero
from zhero._api.tasks.limit_lookup import Key, encode_key, match_for_caller
from zhero._api.tasks.template import definition_of
from zhero._model.codec.matching import convert_key, read_param
from zhero._model.codec.values import encode
from zhero._runtime.history.records import LimitQuery

ONE = zhero.Limit(running=1)
CUSTOMERS = zhero.Limit("customers", running=1)
ID = UUID(int=7)


class Tier(Enum):
    GOLD = "gold"


@dataclass
class Account:
    number: int
    region: str = "eu"


def task_with(hint: Any, **options: Any) -> Any:
    async def run(value: Annotated[hint, ONE]) -> None: ...

    return definition_of(zhero.task(name="run", **options)(run))


def key_of(task: Any, key: Key, *, is_sensitive: bool = False) -> bytes:
    limit = task.spec.limits[0]
    return convert_key(encode_key(task.signature, limit, key, is_sensitive=is_sensitive), limit.by, task.spec.shape)


def key_of_job(task: Any, **params: Any) -> bytes | None:
    return read_param(encode(task.dump(params), "params"), task.spec.limits[0].by, task.spec.shape)


@pytest.mark.parametrize(
    ("hint", "value", "text"),
    [
        (int, 7, "7"),
        (int, 7.0, "7"),
        (int, "7", "7"),
        (str, 7, "7"),
        (UUID, ID.hex, str(ID)),
        (float, 7, "7.0"),
        (str, "7", "7"),
        (str, "", ""),
        (bool, True, "true"),
        (int | None, None, "null"),
        (int | str, "acme", "acme"),
        (Any, None, "null"),
        (UUID, ID, str(ID)),
        (Decimal, Decimal("1.10"), "1.10"),
        (date, date(2030, 1, 31), "2030-01-31"),
        (timedelta, timedelta(seconds=5), "5"),
        (Tier, Tier.GOLD, "GOLD"),
        (Literal["1", "2"], "1", "1"),
        (tuple[int, str], (7, "eu"), '[7, "eu"]'),
        (frozenset[int], frozenset([7]), "[7]"),
        (Account, Account(7), '{"number": 7}'),
    ],
    ids=str,
)
def test_value_and_text_give_the_key_of_a_job(hint: Any, value: Any, text: str) -> None:
    task = task_with(hint)
    assert key_of(task, Key(value)) == key_of(task, Key.from_text(text)) == key_of_job(task, value=value)


@pytest.mark.parametrize(
    ("hint", "key", "message"),
    [
        (int, Key(7.5), "expected int, but got 7.5"),
        (int, Key(None), "omit `key` to change the limit for all keys"),
        (int, Key([1, 2]), "make one call for each key"),
        (int, Key.from_text("acme"), "expected int, but got 'acme'"),
        (Tier, Key("silver"), "expected Tier ('gold'), but got 'silver'"),
        (Literal["a", "b"], Key("c"), "expected 'a' or 'b', but got 'c'"),
        (UUID, Key("7"), "expected UUID, but got '7'"),
        (Account, Key(7), "expected Account, but got 7"),
    ],
    ids=str,
)
def test_key_of_the_wrong_type_is_refused(hint: Any, key: Key, message: str) -> None:
    with pytest.raises(zhero.ParamsInvalid) as raised:
        key_of(task_with(hint), key)
    assert str(raised.value).endswith(message)


class Order(pydantic.BaseModel):
    customer: Annotated[UUID, ONE]


class Row(NamedTuple):
    tier: Annotated[Tier, ONE]


class Fields(TypedDict):
    customer: Annotated[str, ONE]


def test_key_of_a_field_follows_the_annotation_of_the_field() -> None:
    async def by_model(order: Order | None) -> None: ...

    async def by_tuple(row: Row) -> None: ...

    async def by_dict(params: Fields) -> None: ...

    for function, params, text in (
        (by_model, {"order": Order(customer=ID)}, str(ID)),
        (by_tuple, {"row": Row(Tier.GOLD)}, "gold"),
        (by_dict, {"customer": "7"}, "7"),
    ):
        task = definition_of(zhero.task(function))
        assert key_of(task, Key.from_text(text)) == key_of_job(task, **params)


@zhero.task(renamed_from="old_sync")
async def sync(customer: Annotated[int, ONE]) -> None: ...


@zhero.task(limits=[zhero.Limit("plain", running=2)])
async def charge(customer: Annotated[int, CUSTOMERS], card: Annotated[str, ONE]) -> None: ...


@zhero.task(sensitive=["token"])
async def plain(token: Annotated[int, ONE]) -> None: ...


@zhero.task
async def mail() -> None: ...


TASKS = {"sync": sync, "old_sync": sync, "charge": charge, "plain": plain, "mail": mail}


def match(name: str, *key: object) -> Any:
    return match_for_caller(LimitQuery(name, *[encode(value, "key") for value in key]), TASKS)


@pytest.mark.parametrize(
    ("name", "key", "expected"),
    [
        ("customers", (), "customers"),
        ("customers", (7,), "customers"),
        ("sync", (), "sync()"),
        ("sync", (7,), "sync(customer)"),
        ("sync(customer)", (), "sync(customer)"),
        ("old_sync", (7,), "sync(customer)"),
        ("old_sync(customer)", (7,), "sync(customer)"),
        ("mail()", (), "mail()"),
        ("plain", (), "plain"),
        ("plain()", (), "plain()"),
    ],
    ids=str,
)
def test_name_resolves_to_a_limit(name: str, key: tuple[object, ...], expected: str) -> None:
    found = match(name, *key)
    assert (found.name, found.key, found.problem) == (expected, b"\x07" if key else b"", "")


def test_unknown_name_has_no_match() -> None:
    assert [match(name) for name in ("nothing", "sync(other)", "nothing()", "sync(")] == [None] * 4


def test_key_needs_exactly_one_limit_with_keys() -> None:
    assert "pass one of 'customers', 'charge(card)'" in match("charge", 7).problem
    assert "has no per-key limit" in match("mail", 7).problem
    assert "has no keys" in match("plain", 7).problem


def test_error_omits_a_sensitive_key() -> None:
    problem = match("plain(token)", "4711x").problem
    assert "expected int, but got this key" in problem
    assert "4711" not in problem
