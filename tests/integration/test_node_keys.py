"""Per-node keys: a key that is not on the allow list is denied, and an allowed one cannot impersonate another."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest
import zmq

import zhero
from tests.support.waiting import until
from zhero._cli.main import main
from zhero._model.codec import frames as wire
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame
from zhero._model.schema.requests import ClusterStatus, GetStatus, Hello
from zhero._runtime.channel import channel_of
from zhero._runtime.discovery.identity import make_key_file, read_identity
from zhero._runtime.discovery.secrets import Keyring
from zhero._system.errors import NotReached

CLUSTER = "identity-test"
TIMEOUT_S = 20.0
NAMES = ("one", "two", "three", "client", "impostor")


@zhero.task
async def double(number: int) -> int:
    return 2 * number


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    """A folder with a key file for each of `NAMES` and for an outsider, and an allow list without the outsider."""
    publics = [make_key_file(tmp_path / name) for name in NAMES]
    make_key_file(tmp_path / "outsider")
    (tmp_path / "allow").write_text("\n".join(publics))
    return tmp_path


def key_settings(keys: Path, name: str) -> dict[str, Any]:
    return {"key_file": keys / name, "allow": [str(keys / "allow")]}


def node(keys: Path, name: str, **overrides: Any) -> zhero.Node:
    return zhero.Node([double], name=name, cluster=CLUSTER, profile="fast", **key_settings(keys, name), **overrides)


def ring(keys: Path, name: str) -> Keyring:
    """Return the keyring of the key file with this name."""
    return read_identity(keys / name, (str(keys / "allow"),)).keyring()


def run_with_timeout(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(work, 3 * TIMEOUT_S))


async def wait_for_drop(target: zhero.Node, reason: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not (await target.stats()).dropped.get(reason):
            await asyncio.sleep(0.05)


async def member(target: zhero.Node, name: str) -> MemberInfo:
    answer = await channel_of(target).ask(GetStatus())
    assert isinstance(answer, ClusterStatus)
    return next(status.member for status in answer.members if status.member.name == name)


@pytest.mark.slow
def test_allowed_nodes_and_clients_work_together(keys: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def work() -> None:
        async with node(keys, "one", workers=0) as one, node(keys, "two") as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            seed = (await member(one, "one")).endpoint
            # Given only an address, the node tries all keys.
            async with node(keys, "three", join=[seed]) as three:
                await until(lambda: len(three.members()) == 3)
                for number in range(50):
                    assert await (await double.on(one).enqueue(number=number)).result(TIMEOUT_S) == 2 * number
                for join in (None, [seed]):
                    async with zhero.Client(CLUSTER, join, TIMEOUT_S, **key_settings(keys, "client")) as client:
                        assert await (await client.enqueue("double", {"number": 4})).result(TIMEOUT_S) == 8
                arguments = [
                    "members",
                    "--cluster",
                    CLUSTER,
                    "--key-file",
                    str(keys / "client"),
                    "--allow",
                    str(keys / "allow"),
                ]
                assert await asyncio.to_thread(main, arguments) == 0
                assert "three" in capsys.readouterr().out
                assert not {reason for reason in (await one.stats()).dropped if "name" in reason}

    run_with_timeout(work())


def test_key_missing_from_allow_list_is_denied(keys: Path) -> None:
    async def work() -> None:
        public = (keys / "outsider").read_text().split("allow`: ")[1].split()[0]
        outsider: dict[str, Any] = {"key_file": keys / "outsider", "allow": [str(keys / "allow"), public]}
        async with node(keys, "one") as one:
            seed = (await member(one, "one")).endpoint
            with pytest.raises(NotReached):
                async with zhero.Client(CLUSTER, [seed], TIMEOUT_S, **outsider):
                    pass
            await wait_for_drop(one, "denied: wrong secret")
            with pytest.raises(NotReached):
                async with zhero.Client(CLUSTER, [seed], TIMEOUT_S, secret="a passphrase of another kind"):
                    pass

    run_with_timeout(work())


def test_frame_with_forged_sender_is_dropped(keys: Path) -> None:
    """An allowed peer's frame is dropped if it names another member as its sender, and answered otherwise."""

    async def work() -> None:
        async with node(keys, "one") as one, node(keys, "two") as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            target, victim = await member(one, "one"), await member(one, "two")
            impostor, tag = ring(keys, "impostor"), wire.cluster_tag(CLUSTER)
            own_incarnation = Incarnation(NodeId(bytes.fromhex(impostor.mark) + bytes(6)), 1, 0)
            context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
            try:
                dealer = context.socket(zmq.DEALER)
                impostor.configure_client(dealer, impostor.mark_of(target.incarnation.node, ""))
                dealer.connect(target.endpoint)
                dealer.send(wire.encode(Frame(victim.incarnation, target.incarnation, [Hello()]), tag))
                await wait_for_drop(one, "denied: another's name")
                assert not dealer.poll(100)
                dealer.send(wire.encode(Frame(own_incarnation, None, [Hello()]), tag))
                assert await asyncio.to_thread(dealer.poll, TIMEOUT_S * 1000)
            finally:
                context.destroy(0)

    run_with_timeout(work())


FORGER = """
import asyncio, dataclasses, sys, zhero
from zhero._runtime.channel import channel_of
from zhero._model.codec import frames as wire
from zhero._model.schema.gossip import Heartbeat
from zhero._model.schema.requests import GetStatus

victim, real_encode = None, wire.encode

def encode(frame, cluster):
    if victim is not None and any(isinstance(item, Heartbeat) for item in frame.messages):
        frame = dataclasses.replace(frame, sender=victim)
    return real_encode(frame, cluster)

wire.encode = encode

async def main():
    global victim
    async with zhero.Node([], name="impostor", cluster="identity-test", profile="fast", workers=0) as node:
        while len(node.members()) < 3:
            await asyncio.sleep(0.02)
        members = (await channel_of(node).ask(GetStatus())).members
        victim = next(item.member.incarnation for item in members if item.member.name == "two")
        await asyncio.sleep(600)

asyncio.run(main())
"""


@pytest.mark.slow
def test_heartbeat_with_forged_sender_is_dropped(keys: Path) -> None:

    async def work() -> None:
        async with node(keys, "one") as one, node(keys, "two") as two:
            await until(lambda: len(one.members()) == len(two.members()) == 2)
            variables = {"ZHERO_KEY_FILE": str(keys / "impostor"), "ZHERO_ALLOW": str(keys / "allow")}
            with subprocess.Popen([sys.executable, "-c", FORGER], env={**os.environ, **variables}) as child:
                try:
                    await wait_for_drop(one, "denied: another's name")
                    await wait_for_drop(two, "denied: another's name")
                    assert [listed.standing for listed in one.members() if listed.name == "two"] == ["alive"]
                finally:
                    child.kill()

    run_with_timeout(work())
