"""Tests of grouping failed jobs by error, and of retrying or discarding many at once."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import zhero
from tests.support.seeds import variants
from zhero._system.errors import ParamsInvalid
from zhero.testing import TestNode

pytestmark = pytest.mark.anyio


@zhero.task
async def mail(order: int, error: str) -> None:
    raise OSError(error)


@zhero.task(sensitive=["card"])
async def pay(order: int, card: str) -> None:
    raise OSError(f"SMTP refused {card}")


@pytest.fixture
async def node() -> AsyncIterator[TestNode]:
    async with TestNode([mail, pay]) as node:
        for order in range(3):
            await mail.enqueue(order, f"SMTP has no mailbox user{order}@example.com")
        await mail.options(id="same").enqueue(4711, "disk full")
        await pay.options(id="same").enqueue(4711, "gold-card")
        await node.advance()
        yield node


async def test_failed_jobs_are_grouped_by_task_and_error(node: TestNode) -> None:
    groups = await node.failure_groups()
    assert [(group.count, group.name, group.error) for group in groups] == [
        (3, "mail", "OSError: SMTP has no mailbox *"),
        (1, "mail", "OSError: disk full"),
        (1, "pay", "OSError: SMTP refused (hidden)"),
    ]
    listed = await node.failed_jobs("mail", error=groups[0].error)
    assert len(listed) == 3
    assert listed[groups[0].example].error == groups[0].to_dict()["example_error"]
    assert [group.count for group in await node.failure_groups(text="smtp")] == [3, 1]


@pytest.mark.parametrize(
    ("first", "second", "group_count"),
    variants(
        [
            ("order 4711 is locked", "order 12 is locked", 1),
            ("no file /tmp/a1/b.pdf.", "no file /srv/77.pdf.", 1),
            ("timeout after 1.5s", "timeout after 30s", 1),
            ("HTTP 404 for order 1", "HTTP 404 for order 2", 1),
            ("HTTP 404 for order 1", "HTTP 503 for order 1", 2),
            ("550 no mailbox", "421 no mailbox", 2),
            ("'price' is missing", "'name' is missing", 2),
        ],
        in_ci=[("order 4711 is locked", "order 12 is locked", 1)],
    ),
)
async def test_numbers_and_ids_do_not_split_a_group_but_status_codes_do(
    first: str, second: str, group_count: int
) -> None:
    async with TestNode([mail]) as node:
        await mail.enqueue_many([{"order": 1, "error": first}, {"order": 1, "error": second}])
        await node.advance()
        assert len(await node.failure_groups()) == group_count


async def test_retry_by_text_runs_each_matching_job_once(node: TestNode) -> None:
    assert await node.retry_failed(text="smtp") == 4
    await node.advance()
    assert sorted(job.attempt for job in (await node.failed_jobs()).values()) == [1, 2, 2, 2, 2]


async def test_discard_removes_only_one_group(node: TestNode) -> None:
    assert await node.discard_failed("mail", error="OSError: disk full") == 1
    assert [group.count for group in await node.failure_groups()] == [3, 1]


async def test_numbers_are_found_but_sensitive_values_are_not(node: TestNode) -> None:
    assert len(await node.failed_jobs(text="4711")) == 2
    assert not await node.failed_jobs(text="gold")
    with pytest.raises(ParamsInvalid, match="pass str"):
        await node.discard_failed(text=0)  # type: ignore[arg-type]


async def test_value_that_is_marked_later_is_hidden_in_groups(node: TestNode) -> None:
    @zhero.task(name="mail", sensitive=["error"])
    async def marked(order: int, error: str) -> None: ...

    node.set_tasks([marked])
    assert [group.error for group in await node.failure_groups("mail")] == ["OSError: (hidden)"]
    assert not await node.failure_groups(text="disk")


@pytest.mark.parametrize("argument", variants(["name", "text", "error"], in_ci=["name"]))
@pytest.mark.parametrize("empty", variants(["", " "], in_ci=[" "]))
async def test_empty_filter_does_not_select_every_failed_job(node: TestNode, argument: str, empty: str) -> None:
    for action in (node.retry_failed, node.discard_failed):
        with pytest.raises(ParamsInvalid, match=f"`{argument}` is empty"):
            await action(**{argument: empty})
    assert len(await node.failed_jobs()) == 5


async def test_group_of_an_error_without_a_message_is_selected_by_its_visible_text(node: TestNode) -> None:
    await mail.enqueue(1, "")
    await node.advance()
    assert "OSError:" in [group.error for group in await node.failure_groups()]
    assert await node.discard_failed(error="OSError:") == 1


async def test_task_object_selects_like_its_name(node: TestNode) -> None:
    name = next(iter((await node.failed_jobs()).values())).name
    expected = (await node.failed_jobs(name)).keys()
    assert (await node.failed_jobs(node.tasks[name])).keys() == expected
    assert await node.discard_failed(node.tasks[name]) == len(expected)
