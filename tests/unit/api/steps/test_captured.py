"""Tests that the object of a method and the variables of a closure identify a call, as its arguments do."""

import asyncio
import functools
import threading
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest
from sqlalchemy import orm

import zhero
from tests.support.steps import DAY, run_across_deploy, run_job

pytestmark = pytest.mark.anyio

sent = []


@pytest.fixture(autouse=True)
def _forget():
    sent.clear()


def deliver(name):
    sent.append(name)
    return name


class Channel:
    def __init__(self, name):
        self.name = name

    @zhero.step
    async def send(self, order):
        return deliver(self.name)

    @zhero.step(key=("self.name", "order"))
    async def send_by_name(self, order):
        return deliver(self.name)

    @classmethod
    @zhero.step
    async def send_by_class(cls, order):
        return deliver(cls.__name__)

    async def plain_send(self, order):
        return deliver(self.name)


@dataclass(frozen=True)
class FrozenChannel(Channel):
    name: str


class Base(orm.DeclarativeBase): ...


class Row(Channel, Base):
    __tablename__ = "rows"
    name: orm.Mapped[str] = orm.mapped_column(primary_key=True)


class Letter(pydantic.BaseModel):
    to: str = pydantic.Field(exclude=True)


@zhero.step
async def post(letters, order):
    return deliver(getattr(letters[0], "to", type(letters[0]).__name__))


def with_default(name):
    @zhero.step
    async def send(order, name=name):
        return deliver(name)

    return send


def in_closure(name, key=None, lock=None):
    @zhero.step(key=key)
    async def send(order):
        return deliver(name) if lock is None else lock and deliver(name)

    return send


def in_closure_of_the_job(name):
    async def call(order):
        @zhero.step
        async def send(order):
            return deliver(later)

        later = name
        return await send(order)

    return call


KINDS = {
    "object": lambda name: Channel(name).send,
    "model": lambda name: FrozenChannel(name).send,
    "subclass": lambda name: type(name, (Channel,), {"name": name, "__init__": object.__init__})().send,
    "class": lambda name: type(name, (Channel,), {}).send_by_class,
    "row with key": lambda name: Row(name).send_by_name,
    "bound method": lambda name: zhero.step(Channel(name).plain_send),
    "partial": lambda name: zhero.step(name="send")(functools.partial(Channel.plain_send, FrozenChannel(name))),
    "default": with_default,
    "closure": in_closure,
    "closure with key": lambda name: in_closure(name, ("name", "order"), threading.Lock()),
    "closure of the job": in_closure_of_the_job,
    "excluded field": lambda name: functools.partial(post, [Letter(to=name)]),
    "class of an argument": lambda name: functools.partial(post, [pydantic.create_model(name)()]),
}


def version(*steps, is_parallel=False):
    async def job():
        results = await asyncio.gather(*[step(7) for step in steps]) if is_parallel else [await s(7) for s in steps]
        await zhero.sleep(DAY)
        return results

    return job


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_calls_keep_their_results_in_another_order(kind, is_parallel):
    before, after = [version(*map(KINDS[kind], it), is_parallel=is_parallel) for it in (["a", "b"], ["b", "a"])]
    assert (await run_across_deploy(before, after), sorted(sent)) == (["b", "a"], ["a", "b"])


@pytest.mark.parametrize("kind", KINDS)
async def test_call_does_not_get_the_result_of_another_object(kind):
    with pytest.raises(zhero.JobFailed, match=r"StepChanged: .*`key=`"):
        await run_across_deploy(version(KINDS[kind]("ann")), version(KINDS[kind]("bob")))
    assert sent == ["ann"]


@pytest.mark.parametrize(
    ("step", "problem"),
    [
        (Row("ann").send, r"argument self \(Row\)"),
        (Channel(SimpleNamespace()).send, r"argument self \(Channel\)"),
        (in_closure("ann", lock=threading.Lock()), r"variable lock \(lock\)"),
    ],
)
async def test_state_that_cannot_be_compared_is_refused_before_the_step_runs(step, problem):
    with pytest.raises(zhero.JobFailed, match=f"ParamsInvalid: .* {problem} cannot be compared .*key="):
        await run_job(version(step))
    assert sent == []


async def test_missing_attribute_in_key_is_refused():
    with pytest.raises(zhero.JobFailed, match=r"ParamsInvalid: .* `key` lists order.id, but 'int' object has no"):
        await run_job(version(in_closure("ann", "order.id")))


async def test_closure_from_outside_the_job_can_change_its_variables_like_global_ones():
    calls = []

    @zhero.step
    async def note(order):
        calls.append(order)

    await run_job(version(note, note), replay=True)
    assert calls == [7, 7]


async def test_unsaved_call_keeps_its_key_if_the_objects_come_in_another_order():
    class Flaky(Channel):
        @zhero.step
        async def send(self, order):
            sent.append((self.name, zhero.current().step_key))
            if self.name != "b" and zhero.current().attempt == 1:
                await asyncio.sleep(0.05)
                raise OSError

    async def job():
        await asyncio.gather(*[Flaky(name).send(7) for name in ("abc" if zhero.current().attempt == 1 else "cba")])

    await run_job(job, retries=1)
    assert (len(sent), len(set(sent)), len({key for _, key in sent})) == (5, 3, 3)
