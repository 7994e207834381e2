"""Tests of steps with equal names and arguments: in two modules, on two objects, or in two closures."""

import asyncio
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import flask
import httpx2
import pydantic
import pytest
from sqlalchemy import orm

import zhero
from tests.support.steps import DAY, run_across_deploy, run_job
from zhero.steps import callees, named_calls

pytestmark = pytest.mark.anyio


def in_module(name, sent, options="", result="__name__"):
    variables = {"__name__": name, "sent": sent, "zhero": zhero}
    exec(f"@zhero.step({options})\nasync def notify(order):\n sent.append(__name__)\n return {result}", variables)
    return variables["notify"]


class Channel:
    def __init__(self, name, sent):
        self.name, self.sent = name, sent

    @zhero.step
    async def send(self, order):
        self.sent.append(self.name)
        return self.name


@dataclass(frozen=True)
class FrozenChannel(Channel):
    name: str
    sent: list


def on_object(name, sent):
    return Channel(name, sent).send


def on_frozen_model(name, sent):
    return FrozenChannel(name, sent).send


def on_subclass(name, sent):
    return type(name, (Channel,), {"name": name, "sent": sent, "__init__": object.__init__})().send


class Base(orm.DeclarativeBase): ...


class Row(Channel, Base):
    __tablename__ = "rows"
    name: orm.Mapped[str] = orm.mapped_column(primary_key=True)


def on_row(name, sent):
    orm.make_transient_to_detached(row := Row(name, sent))
    return row.send


def with_attribute(wrap):
    def create(name, sent):
        class Mail:
            @zhero.step
            async def send(self, order):
                return self.deliver()

        mail = Mail()
        mail.to, mail.deliver = wrap(name), lambda: sent.append(name) or name
        return mail.send

    return create


def with_default(name, sent):
    @zhero.step
    async def send(order, name=name):
        sent.append(name)
        return name

    return send


def in_closure(name, sent):
    @zhero.step
    async def send(order):
        sent.append(name)
        return name

    return send


class Letter(pydantic.BaseModel):
    to: str = pydantic.Field(exclude=True)


def in_excluded_field(name, sent):
    @zhero.step
    async def send(order, letters):
        sent.append(letters[0].to)
        return letters[0].to

    return lambda order: send(order, [Letter(to=name)])


def version(*steps, is_parallel=False):
    async def job():
        results = await asyncio.gather(*[step(7) for step in steps]) if is_parallel else [await s(7) for s in steps]
        await zhero.sleep(DAY)
        return results

    return job


KINDS = [in_module, on_object, on_frozen_model, on_subclass, in_closure, with_default, in_excluded_field]
KINDS += map(with_attribute, [lambda name: [name], lambda name: SimpleNamespace(url=httpx2.URL(f"/{name}"))])


@pytest.mark.parametrize("create", KINDS)
async def test_calls_keep_their_results_in_another_order(create):
    mail, sms = create("mail", sent := []), create("sms", sent)
    assert await run_across_deploy(version(mail, sms), version(sms, mail)) == ["sms", "mail"]
    assert sent == ["mail", "sms"]


@pytest.mark.parametrize(("create", "is_parallel"), [(in_module, False), *[(kind, True) for kind in KINDS]])
async def test_call_that_is_known_to_be_new_runs_before_a_saved_one(create, is_parallel):
    mail, sms = create("mail", sent := []), create("sms", sent)
    before, after = version(mail, is_parallel=is_parallel), version(sms, mail, is_parallel=is_parallel)
    assert (await run_across_deploy(before, after), sent) == (["sms", "mail"], ["mail", "sms"])


@pytest.mark.parametrize("create", [*KINDS[1:], lambda name, sent: in_module(name, sent, "name='both'")])
async def test_call_that_could_be_a_saved_one_fails_the_job(create):
    mail, sms = create("mail", sent := []), create("sms", sent)
    with pytest.raises(zhero.JobFailed, match=r"StepChanged: step .*`key=`"):
        await run_across_deploy(version(mail), version(sms, mail))
    assert sent == ["mail"]


@pytest.mark.parametrize("create", [on_frozen_model, on_subclass, on_row])
async def test_object_that_cannot_have_changed_gets_no_result_of_another(create):
    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_across_deploy(version(create("mail", [])), version(create("sms", [])))


async def test_object_that_differs_between_runs_keeps_its_results_with_a_warning(caplog):
    named_calls._warn_once.cache_clear()

    async def job():
        channel = Channel(zhero.current().attempt % 2, [])
        return [await channel.send(7) for _ in range(4)]

    assert await run_job(job, replay=True) == [1, 0, 1, 0]
    assert caplog.text.count("step Channel.send has returned a saved result, although its object") == 1


async def test_object_that_now_looks_like_a_later_one_does_not_exchange_their_results():
    new, paid = on_object("new", []), on_object("paid", [])
    with pytest.raises(zhero.JobFailed, match="StepChanged"):
        await run_across_deploy(version(new, paid), version(paid, paid))


async def test_attributes_that_cannot_be_read_do_not_fail_a_step():
    channel = Channel("mail", [])
    channel.request, channel.gone, channel.huge = flask.request, weakref.proxy(Channel("", [])), 10**5_000
    assert await run_job(version(channel.send)) == ["mail"]


async def test_step_can_change_its_own_object(caplog):
    @dataclass
    class Counter:
        count: int

        @zhero.step
        async def add(self):
            self.count += 1
            return self.count

    async def job():
        counter = Counter(0)
        results = [await counter.add(), await counter.add()]
        await zhero.sleep(DAY)
        return results

    assert (await run_job(job), "although its object" in caplog.text) == ([1, 2], False)


async def test_unsaved_call_keeps_its_key_beside_the_saved_call_of_another_object():
    keys = []

    class Flaky(Channel):
        @zhero.step
        async def send(self, order):
            keys.append((self.name, zhero.current().step_key))
            if self.name != "b" and zhero.current().attempt == 1:
                await asyncio.sleep(0.05)
                raise OSError
            return self.name

    assert await run_job(version(*[Flaky(name, []).send for name in "abc"], is_parallel=True), retries=1) == [*"abc"]
    assert (len(keys), len(set(keys))) == (5, 3)


@pytest.mark.parametrize(
    ("options", "result", "continues"), [("", "__name__", True), ("", "1", False), ("name='notify'", "1", True)]
)
async def test_step_can_move_to_another_module_with_its_code_or_its_name(options, result, continues):
    sent, old = [], "old"

    async def job():
        callees._FUNCTIONS.pop("notify", None)  # The new process does not have the old module.
        step = in_module(old, sent) if zhero.current().attempt == 1 else in_module("new", sent, options, result)
        return await version(step)()

    if continues:
        assert await run_job(job) == [old]
    else:
        with pytest.raises(zhero.JobFailed, match="if it has moved the step, pass `name='notify'`"):
            await run_job(job)
    assert sent == [old]
