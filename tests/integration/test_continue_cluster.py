"""A job that raises `Continue` goes on through kills, deploys and an upgrade from the previous release."""

import pytest

from tests.support.released import CURRENT, PREVIOUS, Deployment

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, os, sys, zhero

@zhero.task(queue="new")
async def loop(round: int, until_file: str) -> int:
    with open("rounds", "a") as file:
        print(round, sys.argv[1], file=file)
    await asyncio.sleep(0.01)
    if not os.path.exists(until_file):
        raise zhero.Continue(round=round + 1, until_file=until_file)
    return round

def rounds():
    return [line.split() for line in open("rounds")] if os.path.exists("rounds") else []

queues = "default:2" if sys.argv[1] == "old" else "default:2,new:2"
hub = zhero.Node([loop], name=sys.argv[1], cluster="continue", queues=queues, data_dir=sys.argv[1])
"""


def start_cluster(deployment, versions):
    nodes = {name: deployment.start(version, name) for name, version in versions.items()}
    for node in nodes.values():
        node.wait_until(f"len((await hub.status()).members) == {len(nodes)}")
    return nodes


@pytest.mark.parametrize("ending", ["kill", pytest.param("stop", marks=pytest.mark.release)])
def test_loop_survives_the_end_of_its_primary(ending, tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        nodes = start_cluster(deployment, dict.fromkeys("abc", CURRENT))
        job = nodes["a"]("(await loop.enqueue(0, 'end')).id")
        nodes["b"].wait_until("len(rounds()) > 20")
        getattr(nodes["a"], ending)()
        count = nodes["b"]("len(rounds())")
        nodes["b"].wait_until(f"len(rounds()) > {count + 20}")
        (tmp_path / "end").touch()
        last = nodes["b"](f"hub.result({job!r}, timeout=30)")
        rounds = [int(number) for number, _ in nodes["b"]("rounds()")]
    assert sorted(rounds) == rounds
    assert set(rounds) == set(range(last + 1))
    assert len(rounds) - len(set(rounds)) <= (ending == "kill")


@pytest.mark.release
def test_job_continues_while_its_primary_is_upgraded(tmp_path):
    with Deployment(tmp_path, APPLICATION) as deployment:
        old, new = start_cluster(deployment, {"old": PREVIOUS, "new": CURRENT}).values()
        job = old("(await loop.enqueue(0, 'end')).id")  # The old node is its primary.
        new.wait_until("len(rounds()) >= 2")
        old.stop()
        (tmp_path / "end").touch()
        last = new(f"hub.result({job!r}, timeout=30)")
        assert [int(number) for number, _ in new("rounds()")] == [*range(last + 1)]
