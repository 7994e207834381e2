"""Values that are sensitive without the option `sensitive`: secret types and secret names."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from pydantic import BaseModel, Secret, SecretBytes, SecretStr, field_validator

import zhero
from tests.support.released import CURRENT, PREVIOUS, Deployment
from tests.support.seeds import variants
from tests.support.waiting import PATIENCE_S, until
from zhero._dashboard.messages import Request
from zhero._dashboard.site import Dashboard

pytestmark = pytest.mark.anyio

SECRET = "correct-horse-battery"


class Login(BaseModel):
    user: str
    pin: SecretStr

    @field_validator("pin")
    @classmethod
    def check(cls, pin: SecretStr) -> SecretStr:
        if " " in pin.get_secret_value():
            raise ValueError(f"{pin.get_secret_value()} has a space")
        return pin


@dataclass
class Mailbox:
    code: SecretBytes | None


def end(fails: bool, value: str) -> str:
    assert value == SECRET
    logging.getLogger("shop").warning("using %s", value)
    zhero.emit(f"using {value}")
    if fails:
        raise ValueError(f"{value} is refused")
    return f"accepted {value}"


@zhero.task
async def in_model(logins: list[Login], fails: bool) -> str:
    return end(fails, logins[0].pin.get_secret_value())


@zhero.task
def in_dataclass(mailbox: Mailbox, fails: bool) -> str:
    assert mailbox.code is not None
    return end(fails, mailbox.code.get_secret_value().decode())


@zhero.task
async def bare(word: Secret[str], fails: bool) -> str:
    return end(fails, word.get_secret_value())


@zhero.task
async def in_kwargs(fails: bool, **words: SecretStr) -> str:
    return end(fails, words["first"].get_secret_value())


@zhero.task
async def by_name(db_password: str, fails: bool) -> str:
    return end(fails, db_password)


@zhero.task
async def by_key(request, fails: bool) -> str:
    return end(fails, request["headers"][0]["X-Api-Key"])


class Account(NamedTuple):
    user: str
    password: str


class Card(NamedTuple):
    pin: str


@zhero.task
async def in_named_tuple(account: Account, fails: bool) -> str:
    return end(fails, account.password)


@zhero.task(sensitive=["pin"])
async def in_declared_field(cards: list[Card], fails: bool, pin: str = "") -> str:
    return end(fails, cards[0].pin)


@zhero.task
async def by_bytes_key(headers, fails: bool) -> str:
    return end(fails, headers[b"authorization"].decode())


@zhero.task
async def typed_result() -> SecretStr:
    return SecretStr(SECRET)


@zhero.task
async def result_field() -> Login:
    return Login(user="ann", pin=SecretStr(SECRET))


@zhero.task
async def result_key() -> dict[str, str]:
    return {"user": "ann", "access_token": SECRET}


@zhero.task
async def with_step(password: str, fails: bool) -> str:
    @zhero.step
    async def log_in() -> dict[str, Any]:
        return {"session": SECRET, "page": 3}

    session = (await log_in())["session"]
    if fails:
        raise ValueError(f"page 3 has refused {session}")
    return session


@zhero.task
async def with_typed_step(fails: bool) -> str:
    @zhero.step
    async def fetch() -> SecretStr:
        return SecretStr(SECRET)

    return end(fails, (await fetch()).get_secret_value())


@zhero.task(sensitive=["word"])
async def with_checkpoint(word: str) -> None:
    await zhero.current().save({"session": SECRET, "page": 3})
    raise ValueError(f"page 3 has refused {SECRET}")


CALLS: dict[str, tuple[Any, dict[str, Any]]] = {
    "named tuple": (in_named_tuple, {"account": Account("ann", SECRET)}),
    "declared field": (in_declared_field, {"cards": [Card(SECRET)]}),
    "bytes key": (by_bytes_key, {"headers": {b"authorization": SECRET.encode()}}),
    "model": (in_model, {"logins": [Login(user="ann", pin=SecretStr(SECRET))]}),
    "dataclass": (in_dataclass, {"mailbox": Mailbox(SecretBytes(SECRET.encode()))}),
    "bare": (bare, {"word": Secret[str](SECRET)}),
    "kwargs": (in_kwargs, {"first": SecretStr(SECRET)}),
    "name": (by_name, {"db_password": SECRET}),
    "key": (by_key, {"request": {"headers": [{"X-Api-Key": SECRET}]}}),
    "step": (with_step, {"password": "another one"}),
    "typed-step": (with_typed_step, {}),
}


@pytest.fixture(autouse=True)
def data_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("ZHERO_DATA_DIR", str(tmp_path / "data"))
    caplog.set_level(logging.DEBUG, "zhero")


async def shown(node: zhero.Node, *jobs: zhero.Job[Any]) -> str:
    """Return all that an operator can see of the jobs."""
    assert not await node.search(SECRET)
    texts = [repr(await node.job(job.id)) for job in jobs]
    pages = [
        ("jobs", ""),
        ("failed", ""),
        ("history", ""),
        *[(name, job.id) for job in jobs for name in ("job", "output")],
    ]
    for name, job_id in pages:
        response = await Dashboard(node, lambda _: True).handle(Request("GET", f"/api/{name}", {"id": job_id}))
        assert response.status == 200 or name == "output", response.body
        texts.append(response.body.decode())
    return "\n".join(texts)


def stored(folder: Path, caplog: pytest.LogCaptureFixture) -> bytes:
    """Return the history's files, and zhero's log."""
    files = [*folder.rglob("history.sqlite*")]
    assert files
    lines = [caplog.handler.format(record) for record in caplog.records if record.name.startswith("zhero")]
    return b"".join([*(file.read_bytes() for file in files), *map(str.encode, lines)])


@pytest.mark.parametrize("case", variants(CALLS, in_ci=["named tuple"]))
async def test_secret_reaches_the_job_and_is_shown_nowhere(
    case: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    task, params = CALLS[case]
    async with asyncio.timeout(PATIENCE_S), zhero.Node([task]) as node:
        waiting = await task.options(run_in="1h").enqueue(**params, fails=False)
        succeeded, failed = await task.enqueue(**params, fails=False), await task.enqueue(**params, fails=True)
        assert SECRET in await succeeded.result()
        with pytest.raises(zhero.JobFailed, match=r"\(hidden\) is refused|page 3 has refused \(hidden\)"):
            await failed.result()
        assert SECRET not in await shown(node, waiting, succeeded, failed)
    assert SECRET.encode() not in stored(tmp_path, caplog)


async def test_other_fields_stay_visible() -> None:
    async with asyncio.timeout(PATIENCE_S), zhero.Node([in_model]) as node:
        job = await in_model.options(run_in="1h").enqueue(**CALLS["model"][1], fails=False)
        assert (await node.job(job.id)).params == {"logins": [{"user": "ann", "pin": "(hidden)"}], "fails": False}
        assert [*await node.search("ann")] == [job.id]


@pytest.mark.parametrize(
    ("task", "visible"),
    variants(
        [
            (typed_result, "(hidden)"),
            (result_field, {"user": "ann", "pin": "(hidden)"}),
            (result_key, {"user": "ann", "access_token": "(hidden)"}),
        ],
        in_ci=[(typed_result, "(hidden)")],
    ),
    ids=["type", "field", "key"],
)
async def test_secret_result_reaches_only_the_caller(
    task: Any, visible: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with asyncio.timeout(PATIENCE_S), zhero.Node([task]) as node:
        job = await task.enqueue()
        assert await job.result() == await task()
        assert (await node.job(job.id)).result == visible
        assert SECRET not in await shown(node, job)
    assert SECRET.encode() not in stored(tmp_path, caplog)


async def test_mark_of_a_task_covers_its_checkpoint() -> None:
    async with asyncio.timeout(PATIENCE_S), zhero.Node([with_checkpoint]):
        with pytest.raises(zhero.JobFailed, match=r"page 3 has refused \(hidden\)"):
            await (await with_checkpoint.enqueue("another one")).result()


async def test_refusal_of_an_argument_does_not_quote_the_secret() -> None:
    @zhero.task
    async def unannotated(word) -> None: ...

    async with asyncio.timeout(PATIENCE_S), zhero.Node([in_model, unannotated]):
        with pytest.raises(zhero.ParamsInvalid, match=r"\(hidden\) has a space"):
            await in_model.enqueue([{"user": "ann", "pin": f"{SECRET} staple"}], False)
        with pytest.raises(zhero.ParamsInvalid, match="SecretStr") as refusal:  # It would arrive as a plain string.
            await unannotated.enqueue(SecretStr(SECRET))
        assert SECRET not in str(refusal.value)


async def test_schedule_keeps_its_secret_and_hides_it(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with asyncio.timeout(PATIENCE_S), zhero.Node([bare]) as node:
        plan = await node.plan("sync", bare, {"word": Secret[str](SECRET), "fails": False}, frequency="1h")
        assert SECRET not in repr([await node.plans(), await node.all_jobs()]) + await shown(node), plan
    assert SECRET.encode() not in stored(tmp_path, caplog)


async def test_batch_task_hides_the_secrets_of_its_items(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    @zhero.batch(size=2, wait=0.01)
    async def check(logins: list[Login]) -> None:
        raise ValueError(f"{[login.pin.get_secret_value() for login in logins]} is refused")

    async with asyncio.timeout(PATIENCE_S), zhero.Node([check]) as node:
        job = await check.enqueue(Login(user="ann", pin=SecretStr(SECRET)))
        with pytest.raises(zhero.JobFailed, match="is refused"):
            await job.result()
        assert SECRET not in await shown(node, job)
    assert SECRET.encode() not in stored(tmp_path, caplog)


UPGRADED = """
import zhero
from pydantic import BaseModel, SecretStr

class Login(BaseModel):
    user: str
    pin: SecretStr

@zhero.task
async def connect(login: Login, password: str):
    return len(login.pin.get_secret_value() + password)

hub = zhero.Node([connect], cluster="implied-secrets", data_dir="none")
"""


@pytest.mark.slow
def test_waiting_job_of_the_previous_release_is_redacted_and_runs(tmp_path: Path) -> None:
    with Deployment(tmp_path, UPGRADED) as deployment:
        old = deployment.start(PREVIOUS, "old")
        old("hub.pause('connect')")
        job = old(f"(await connect.enqueue(Login(user='ann', pin={SECRET!r}), {SECRET!r})).id")
        new = deployment.start(CURRENT, "new")
        new.wait_until("len(hub.members()) == 2")
        hidden = {"login": {"user": "ann", "pin": "(hidden)"}, "password": "(hidden)"}
        assert new(f"(await hub.job({job!r})).params") == hidden
        assert new("(await hub.status()).mixed") == []
        new("hub.resume('connect')")
        for caller in (old, new):
            assert caller(f"hub.result({job!r})") == 2 * len(SECRET)
            assert caller("await (await connect.enqueue(Login(user='ann', pin='1'), '2')).result()") == 2
        old.stop()
        new.stop()


async def test_progress_of_a_sensitive_job_hides_what_its_steps_have_returned() -> None:
    may_end = asyncio.Event()

    @zhero.step
    async def log_in() -> str:
        return SECRET

    @zhero.task
    async def report(password: str) -> None:
        zhero.current().progress(1, 2, f"using {await log_in()}")
        await may_end.wait()

    async def progress():
        return (await node.job(job.id)).progress

    async with zhero.Node([report]) as node:
        job = await report.enqueue("another word")
        shown = await until(progress)
        may_end.set()
    assert shown.text == "using (hidden)"
