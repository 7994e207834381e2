"""Every list, bulk action and pause selects the same jobs by task, queue, tags and arguments."""

import json
from typing import Any

import pytest

import zhero
from tests.integration.test_dashboard_api import get, post
from tests.support.commands import parse
from tests.support.waiting import PATIENCE_S, until
from zhero._cli.commands import COMMANDS
from zhero._cli.exports import run_export_command

pytestmark = pytest.mark.anyio

ACME = {"tenant": "acme"}


@zhero.task
async def mail(customer: int, kind: str = "plain", pin: str = "") -> None:
    raise OSError(f"cannot reach /unsubscribe?customer={customer}")


@zhero.task(queue="video", sensitive=["pin"])
async def render(customer: int, pin: str = "") -> None:
    raise OSError("no codec")


JOBS: dict[str, tuple[zhero.Task, dict[str, Any], dict[str, Any]]] = {
    "a": (mail, {"customer": 7}, {"tags": {**ACME, "user": "1"}}),
    "b": (mail, {"customer": 70, "kind": "html"}, {"tags": ACME, "queue": "video"}),
    "c": (mail, {"customer": 7}, {"tags": {"tenant": "acme2", "user": "1"}}),
    "d": (render, {"customer": 7, "pin": "1234"}, {"tags": ACME}),
    "e": (mail, {"customer": 712}, {}),
}
FILTERS: list[tuple[dict[str, Any], str]] = [
    ({"tags": ACME}, "abd"),
    ({"tags": {"user": "1", **ACME}}, "a"),
    ({"tags": {"tenant": "ACME"}}, ""),
    ({"params": {"customer": "7"}}, "acd"),
    ({"name": mail, "params": {"kind": "plain"}}, "ace"),
    ({"name": "mail", "tags": ACME}, "ab"),
    ({"queue": "video"}, "bd"),
    ({"name": mail, "queue": "video"}, "b"),
    ({"queue": "video", "tags": ACME, "params": {"customer": 7.0}}, "d"),
]


@pytest.fixture
async def node():
    async with zhero.Node([mail, render], cluster="exact", durability="memory", drain_timeout=0) as node:
        yield node


async def enqueue_all(node: zhero.Node, **more: Any) -> dict[str, str]:
    """Return the letter of each job by its id. Without a custom id, the jobs can be packed."""
    jobs = {letter: await node.enqueue(task, args, **options, **more) for letter, (task, args, options) in JOBS.items()}
    return {job.id: letter for letter, job in jobs.items()}


def letters(ids: dict[str, str], found: Any) -> str:
    return "".join(sorted(ids[job] for job in found if job in ids))


async def all_failed(node: zhero.Node) -> dict[str, str]:
    ids = await enqueue_all(node)

    async def have_failed() -> bool:
        return ids.keys() <= (await node.failed_jobs()).keys() & {job.id for job in await node.history()}

    await until(have_failed)
    return ids


async def test_lists_select_the_same_jobs(node):
    waiting, failed = await enqueue_all(node, run_in="1h"), await all_failed(node)
    async with zhero.Client("exact") as client:
        for hub in node, client:
            for given, expected in FILTERS:
                assert letters(waiting, await hub.all_jobs(**given)) == expected, given
                assert (await hub.all_jobs(**given, stage="scheduled", limit=1)).total == len(expected), given
                assert letters(failed, await hub.failed_jobs(**given)) == expected, given
                assert (await hub.failed_jobs(**given, limit=1)).total == len(expected), given
                assert sum(group.count for group in await hub.failure_groups(**given)) == len(expected), given
                assert letters(failed, [job.id for job in await hub.history(**given)]) == expected, given
    assert not await node.all_jobs(params={"pin": "1234"})  # A match would confirm the guess.


async def test_search_finds_only_the_selected_jobs(node):
    finished = await all_failed(node)
    await node.discard_failed(text="customer")
    await node.discard_failed(render)
    failed, waiting = await all_failed(node), await enqueue_all(node, run_in="1h")
    for given, expected in FILTERS:
        found = await node.search("a", **given) | await node.search("render", **given)  # These cover both tasks.
        assert [letters(ids, found) for ids in (waiting, failed, finished)] == [expected] * 3, given
    job_id = next(iter(waiting))
    assert [*await node.search(job_id, tags=ACME)] == [job_id]
    assert not await node.search(job_id, tags={"tenant": "acme2"})


async def test_search_keeps_its_filter_on_later_pages(node):
    failed, waiting = await all_failed(node), await enqueue_all(node, run_in="1h")
    found = [*(page := await node.search("mail", tags=ACME, limit=1))]
    while page.more is not None:
        found += (page := await node.search("mail", tags=ACME, limit=1, after=page.more))
    assert letters(waiting | failed, found) == "aabb"


async def test_queue_length_counts_only_the_selected_due_jobs(node):
    await all_failed(node)
    await node.pause(mail)
    await node.pause(tags=ACME)
    await enqueue_all(node)
    await enqueue_all(node, run_in="1h")
    for given, expected in FILTERS:
        others = {name: value for name, value in given.items() if name != "queue"}
        in_video = len(set(expected) & set("bd"))
        assert await node.queue_length("video", **others) == in_video, given
        if "queue" not in given:
            assert await node.queue_length("default", **others) == len(expected) - in_video, given
    assert await node.queue_length("default", mail) == await node.queue_length("default") == 3
    with pytest.raises(ValueError, match="there is no queue"):
        await node.queue_length("vidoe", tags=ACME)


async def test_bulk_actions_change_only_the_selected_jobs(node):
    waiting, failed = await enqueue_all(node, run_in="1h"), await all_failed(node)
    assert await node.cancel_waiting(tags=ACME, params={"customer": 7}) == 2
    assert letters(waiting, await node.all_jobs()) == "bce"
    await node.pause(mail)
    assert await node.retry_failed(mail, tags=ACME) == 2
    assert await node.discard_failed(queue="default", params={"customer": 7}) == 1
    assert letters(failed, await node.failed_jobs()) == "de"


async def test_name_and_value_in_a_text_match_no_substring(node):
    failed = await all_failed(node)
    assert letters(failed, await node.failed_jobs(text="customer=7")) == "acd"
    assert letters(failed, [job.id for job in await node.history(text="customer=7")]) == "acd"
    assert letters(failed, await node.failed_jobs(text="?customer=7")) == "abce"


async def test_pauses_hold_exactly_the_selected_jobs(node):
    for given, expected in FILTERS:
        await node.pause(**given)
        ids = await enqueue_all(node)

        async def paused_jobs(ids: dict[str, str] = ids) -> list[str] | None:
            views = await node.all_jobs()
            is_settled = all(view.reason and view.reason.kind == "paused" for view in views.values())
            return [letters(ids, views)] if is_settled else None

        assert await until(paused_jobs) == [expected], given
        assert not await node.resume(tags={"tenant": "other"})
        assert await node.resume(**given)

        async def is_empty() -> bool:
            return not await node.all_jobs()

        await until(is_empty)
    assert not (await node.status()).pauses


async def test_pause_by_tags_survives_a_restart_and_an_export(tmp_path):
    tags = {"tenant": "ä" * 128, **{f"tag{number}": "x" * 40 for number in range(7)}}
    async with zhero.Node([mail], data_dir=tmp_path / "first") as node:
        await node.pause(mail, {"customer": 7}, tags=tags)
        job = await mail.options(tags=tags).enqueue(7)
    async with zhero.Node([mail], data_dir=tmp_path / "first") as node:
        await node.export_jobs(tmp_path / "export")
    async with zhero.Node([mail], data_dir=tmp_path / "second", cluster="second") as node:
        await node.import_jobs(tmp_path / "export")
        (pause,) = (await node.status()).pauses
        assert (pause.name, pause.where, pause.tags) == ("mail", {"customer": 7}, tags)
        assert (await node.job(job.id)).reason.kind == "paused"
        assert not await node.resume(mail, {"customer": 7})
        assert await node.resume(mail, tags=tags, params={"customer": "7"})
        with pytest.raises(zhero.JobFailed, match="cannot reach"):
            await node.result(job.id, PATIENCE_S)


async def test_unusable_filters_are_refused(node):
    for action in node.cancel_waiting, node.retry_failed, node.discard_failed, node.pause:
        for given in (
            *[{"name": mail, "tags": {}}, {"name": mail, "params": {}}, {"name": mail, "params": []}],
            *[{"name": ""}, {"tags": {"tenant": ""}}, {"tags": {"tenant": None}}],
            *[{"params": "customer=7"}, {"name": mail, "params": {"costumer": 7}}, {"params": {"password": "x"}}],
            *[{"name": render, "params": {"pin": "1234"}}, {"name": mail, "params": {"customer": "seven"}}],
        ):
            with pytest.raises(zhero.ParamsInvalid):
                await action(**given)
    with pytest.raises(zhero.ParamsInvalid, match="sensitive in some task"):
        await node.pause(params={"pin": "1234"})
    with pytest.raises(zhero.ParamsInvalid, match="only one"):
        await node.pause(mail, {"customer": 7}, params={"customer": 8})
    with pytest.raises(zhero.ParamsInvalid, match="no arguments with an attempt"):
        await node.failure_groups(params={"customer": 7}, attempts=True)


async def test_command_line_takes_the_filter(node, capsys):
    waiting, failed = await enqueue_all(node, run_in="1h"), await all_failed(node)
    async with zhero.Client("exact") as client:

        async def run(line: str) -> str:
            args = parse(*line.split())
            assert await COMMANDS[args.command](client, args)
            return capsys.readouterr().out

        for command, ids in ("jobs", waiting), ("failed", failed), ("history", failed):
            listed = json.loads(await run(f"{command} --tag tenant=acme --param customer=7 --json"))
            assert letters(ids, [job["id"] for job in listed]) == "ad"
        found = json.loads(await run("search customer=7 mail --tag tenant=acme --json"))
        assert letters(waiting | failed, [job["id"] for job in found]) == "aa"
        assert "tenant=acme2 user=1" in await run("jobs")
        assert await run("cancel --tag tenant=acme --queue video --yes") == "2 jobs cancelled\n"
        assert await run("discard -p customer=712") == "1 job discarded\n"
        await run("pause --tag tenant=acme")
        assert "PAUSED (any task) (tags tenant='acme') until resumed" in await run("status")
        job_id = (await run("enqueue mail -p customer=1 --tag tenant=acme")).strip()
        assert "tenant=acme" in await run(f"job {job_id}")
        await run("resume --tag tenant=acme")
        again = (await run(f"run-again {next(iter(failed))}")).strip()
        assert (await node.job(again)).tags == {**ACME, "user": "1"}


async def test_dashboard_takes_the_filter(node):
    waiting, failed = await enqueue_all(node, run_in="1h"), await all_failed(node)
    query = {"tags": "tenant=acme", "params": "customer='7'"}
    for endpoint, ids in ("jobs", waiting), ("failed", failed), ("history", failed):
        rows = (await get(node, endpoint, **query))["jobs"]
        assert (letters(ids, [row["id"] for row in rows]), rows[0]["tags"]["tenant"]) == ("ad", "acme")
    found = (await get(node, "search", text="mail", **query))["jobs"]
    assert letters(waiting | failed, [row["id"] for row in found]) == "aa"
    assert (await get(node, "stage-counts", **query))["stages"]["scheduled"] == 2
    assert (await get(node, "history-counts", tags="tenant=acme"))["outcomes"]["all"] == 3
    assert letters(waiting, (await get(node, "waiting-ids", **query))["ids"]) == "ad"
    await get(node, "waiting-ids", 400, tags="acme")
    await post(node, "discard", 400, all=True, tags="")
    await post(node, "pause", 400, task="mail", tag="tenant=acme")
    assert await post(node, "discard", all=True, tags=ACME) == {"done": 3}
    await post(node, "pause", task="mail", tags="tenant=acme")
    assert await post(node, "resume", task="mail") == {"done": False}
    (pause,) = (await get(node, "pauses"))["pauses"]
    assert await post(node, "resume", rule=pause["rule"]) == {"done": True}


async def test_journals_of_a_stopped_cluster_take_the_filter(tmp_path, capsys):
    async with zhero.Node([mail, render], data_dir=tmp_path) as node:
        ids = await enqueue_all(node, run_in="1h")
    args = parse("jobs", "--data-dir", str(tmp_path), "--tag", "tenant=acme", "-p", "customer=7", "--json")
    assert run_export_command(args)
    assert letters(ids, [job["id"] for job in json.loads(capsys.readouterr().out)]) == "ad"
