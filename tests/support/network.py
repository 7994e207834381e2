"""Open networks on loopback, with a handler that records what they receive."""

from __future__ import annotations

import logging
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from random import Random
from typing import Any

from zhero._model.schema.gossip import Ping
from zhero._model.schema.ids import NodeId
from zhero._model.schema.members import Incarnation, MemberInfo, ProbeResult
from zhero._model.schema.messages import Frame
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.network.authenticator import Authenticator
from zhero._runtime.network.network import Network, NetworkConfig

LOGGER = logging.getLogger("zhero.test")


class RecordingHandler:
    """A network handler that records what it receives."""

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.lost: list[Incarnation] = []
        self.probes: list[tuple[Incarnation, ProbeResult]] = []
        self.seed_updates: list[list[str]] = []

    def receive(self, frame: Frame, more: bool) -> None:
        self.frames.append(frame)

    def peer_lost(self, incarnation: Incarnation) -> None:
        self.lost.append(incarnation)

    def probed(self, incarnation: Incarnation, result: ProbeResult) -> None:
        self.probes.append((incarnation, result))

    def seeds(self, endpoints: list[str]) -> None:
        self.seed_updates.append(endpoints)

    def rejected(self, endpoint: str, reason: str) -> None:
        pass

    def known(self) -> set[tuple[NodeId, int]]:
        return set()


class OpenNetwork:
    """An open network with its handler, its member details and its initial seeds."""

    def __init__(self, network: Network, handler: RecordingHandler, info: MemberInfo, seeds: list[str]) -> None:
        self.network, self.handler, self.info, self.seeds = network, handler, info, seeds

    def ping(self, to: Incarnation | None, ref: int = 1) -> Frame:
        return Frame(self.info.incarnation, to, [Ping(ref)])


def run_authenticator(authenticator: Authenticator, finished: threading.Event) -> None:
    while not finished.is_set():
        authenticator.wait(0.02)


@asynccontextmanager
async def open_network(number: int, **overrides: Any) -> AsyncIterator[OpenNetwork]:
    incarnation = Incarnation(NodeId(number.to_bytes(16)), number, 0)
    config = NetworkConfig(f"side-{number}", Cluster("network-test"), "tcp://127.0.0.1:0", None, "0")
    handler = RecordingHandler()
    network = Network(replace(config, **overrides), incarnation, handler, LOGGER, Random(number))
    async with AsyncExitStack() as stack:
        info, seeds = await network.open(stack)
        network.listen()
        finished = threading.Event()
        authenticator_thread = threading.Thread(
            target=run_authenticator, args=[network.authenticator, finished], name="zhero-gate"
        )
        authenticator_thread.start()
        try:
            yield OpenNetwork(network, handler, info, seeds)
        finally:
            network.leave()
            finished.set()
            authenticator_thread.join()
