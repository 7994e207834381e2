"""Tests of large arguments and results, with real nodes, clients and journals."""

from __future__ import annotations

import asyncio
import zlib
from pathlib import Path
from random import Random

import pytest

import zhero
from tests.support.large_payloads import CLUSTER, DATA, TIMEOUT_S, joined, new_node, process, read_line, reverse, run
from tests.support.waiting import until
from zhero._model.schema.limits import MIB

PRIMARY = """
import asyncio, random, sys
import zhero

@zhero.task(name="reverse")
async def reverse(data: bytes) -> bytes: ...

async def main() -> None:
    async with zhero.Node([reverse], cluster="large-payloads", data_dir=sys.argv[1], workers=0) as node:
        while len(node.members()) < 2:
            await asyncio.sleep(0.01)
        data = random.Random(2).randbytes(16 * 1024 * 1024)
        finished = await reverse.enqueue(data=data)
        await finished.result()
        await node.pause(reverse)
        print(finished.id, (await reverse.enqueue(data=data[1:])).id, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@zhero.task
async def produce(size: int) -> bytes:
    return DATA[:size]


@zhero.task
def checksum(data: bytes) -> int:
    return zlib.crc32(data)


@zhero.task(executor="process")
def reverse_in_child(data: bytes) -> bytes:
    return data[::-1]


@zhero.task(retries=0)
async def reject(data: bytes) -> None:
    raise ValueError(len(data))


@pytest.mark.slow
def test_argument_and_result_of_16_mib_survive_the_kill_of_their_primary(tmp_path: Path) -> None:
    data = Random(2).randbytes(16 * MIB)

    async def scenario() -> None:
        async with new_node(reverse, data_dir=tmp_path / "backup") as node:
            with process(tmp_path, PRIMARY, str(tmp_path / "primary")) as primary:
                finished, waiting = (await read_line(primary)).split()
            await node.resume(reverse)
            assert await node.result(waiting) == data[:0:-1]
            assert await node.result(finished) == data[::-1]

    run(scenario)


def test_payloads_survive_a_restart_and_are_written_once(tmp_path: Path) -> None:
    def files() -> list[Path]:
        return list(tmp_path.glob("**/payloads/*"))

    async def scenario() -> None:
        async with new_node(reverse, produce, reject, data_dir=tmp_path) as node:
            finished = await produce.enqueue(size=len(DATA))
            dead = await reject.enqueue(data=DATA)
            await node.pause(reverse)
            waiting = [await reverse.enqueue(data=DATA[number:]) for number in range(3)]  # these cause a compaction
            await finished.result()
        assert len(files()) == 5
        async with new_node(reverse, produce, reject, data_dir=tmp_path) as node:
            assert await node.result(finished.id) == DATA
            view = await node.job(dead.id)
            assert view is not None
            assert (view.state, view.params) == ("dead", {"data": DATA})
            await node.resume(reverse)
            for number, job in enumerate(waiting):
                assert await node.result(job.id) == DATA[number:][::-1]

    run(scenario)


def test_files_of_finished_jobs_are_removed(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with new_node(checksum, data_dir=tmp_path):
            for _ in range(10):
                assert await (await checksum.enqueue(data=DATA)).result() == zlib.crc32(DATA)
            await until(lambda: len(list(tmp_path.glob("**/payloads/*"))) <= 4)

    run(scenario)


def test_client_reaches_a_third_node_through_the_owner() -> None:
    async def scenario() -> None:
        async with new_node(workers=0) as first, new_node(workers=0) as second, new_node(reverse) as third:
            await joined(first, second, third)
            (endpoint,) = [member.endpoint for member in second.members() if member.is_me]
            async with zhero.Client(cluster=CLUSTER, join=endpoint) as client:
                await client.status()
                plain = await client.enqueue("reverse", {"data": DATA})
                named = await client.enqueue("reverse", {"data": DATA[1:]}, id="named")
                assert await plain.result() == DATA[::-1]
                assert await named.result() == DATA[:0:-1]

    run(scenario)


def test_small_job_overtakes_a_large_one() -> None:
    async def scenario() -> None:
        async with new_node(checksum, workers=0) as first, new_node(checksum) as second:
            await joined(first, second)
            await (await first.enqueue(checksum, {"data": b""})).result()
            large = asyncio.ensure_future(first.enqueue(checksum, {"data": bytes(16 * MIB)}))
            await asyncio.sleep(0)
            await first.enqueue(checksum, {"data": b""})
            assert not large.done()
            assert await (await large).result() == zlib.crc32(bytes(16 * MIB))

    run(scenario)


def test_ordered_jobs_do_not_overtake_a_large_one() -> None:
    sizes: list[int] = []

    @zhero.task(in_order=True)
    async def ordered(data: bytes) -> None:
        sizes.append(len(data))

    async def scenario() -> None:
        async with new_node(ordered) as first, new_node(ordered) as second, zhero.Client(cluster=CLUSTER) as client:
            await joined(first, second)
            for hub in (first, second, client):
                sizes.clear()
                jobs = await asyncio.gather(*[hub.enqueue(ordered, {"data": data}) for data in (DATA, b"", b"1")])
                await asyncio.gather(*[job.result() for job in jobs])
                assert sizes == [len(DATA), 0, 1]

    run(scenario)


def test_workflow_passes_large_values_between_steps() -> None:
    async def scenario() -> None:
        async with new_node(reverse, checksum) as first, new_node(reverse, checksum) as second:
            await joined(first, second)
            for node in (first, second):
                flow = zhero.Flow("large")
                flow.add(checksum, data=flow.add(reverse, data=DATA))
                assert await (await flow.on(node).enqueue()).result() == zlib.crc32(DATA[::-1])

    run(scenario)


def test_listing_omits_large_arguments_and_a_lookup_has_them() -> None:
    async def scenario() -> None:
        async with new_node(reverse, workers=0), zhero.Client(cluster=CLUSTER) as client:
            job = await client.enqueue("reverse", {"data": DATA})
            listed, found = (await client.all_jobs())[job.id], await client.job(job.id)
            assert listed.params == {}
            assert listed.omitted_params_bytes > len(DATA)
            assert found is not None
            assert (found.params, found.omitted_params_bytes) == ({"data": DATA}, 0)

    run(scenario)


def test_error_of_a_job_with_a_large_sensitive_argument_is_hidden() -> None:
    @zhero.task(retries=0, sensitive=["data"])
    async def leak(data: str) -> None:
        raise ValueError(data)

    async def scenario() -> None:
        async with new_node(leak):
            with pytest.raises(zhero.JobFailed, match=r"\(hidden\)") as raised:
                await (await leak.enqueue(data=DATA.hex())).result()
            assert DATA[:8].hex() not in str(raised.value)

    run(scenario)


def test_child_process_receives_and_returns_large_values() -> None:
    async def scenario() -> None:
        async with new_node(reverse_in_child):
            assert await (await reverse_in_child.enqueue(data=DATA)).result() == DATA[::-1]

    run(scenario)


def test_graceful_stop_hands_large_jobs_to_a_node_without_a_replica() -> None:
    async def scenario() -> None:
        async with new_node(reverse, backups=0) as successor:
            await successor.pause(reverse)
            async with new_node(reverse, backups=0, drain_timeout=TIMEOUT_S) as source:
                await joined(source, successor)
                await source.pause(reverse)
                jobs = [await source.enqueue(reverse, {"data": DATA[number:]}) for number in range(2)]
            await successor.resume(reverse)
            assert [await successor.result(job.id) for job in jobs] == [DATA[::-1], DATA[:0:-1]]

    run(scenario)


def test_each_node_enforces_its_own_limit_and_stores_what_others_accept() -> None:
    async def scenario() -> None:
        strict, generous = new_node(checksum, reverse, max_payload=MIB), new_node(checksum, reverse, workers=0)
        async with strict, generous:
            await joined(strict, generous)
            assert await (await generous.enqueue(checksum, {"data": DATA})).result() == zlib.crc32(DATA)
            with pytest.raises(zhero.ZheroError, match="more than the 1048576 allowed"):
                await (await generous.enqueue(reverse, {"data": DATA})).result()
            with pytest.raises(zhero.ParamsInvalid, match="the limit is 1048576"):
                await generous.enqueue(checksum, {"data": DATA}, id="goes to the owner")

    run(scenario)
