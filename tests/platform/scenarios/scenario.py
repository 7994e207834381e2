"""The definition of a scenario, and the steps that several scenarios share."""

from collections.abc import Callable
from dataclasses import dataclass, field

from ..findings import Known
from ..rig.manifests import STORE_COUNT
from ..rig.waiting import wait_for

SCENARIOS = {}
NEW_LIMITS = {"SHOP_LIMITS": "changed"}
"""The variables of an instance whose release adds one limit, raises another and renames two tasks."""


@dataclass(frozen=True)
class Scenario:
    """A first deployment, and something that happens to it under load.

    Attributes:
        setup: starts the first instances, before the load.
        act: what happens under load.
        platforms: where it can run, in order of preference.
        server: the default server.
        servers: the servers that it can use. Empty: all of them.
        without: requests that the load leaves out.
        env: variables for all instances.
        unavailable: returns a reason to skip the scenario, or an empty string.
        gap_s, warnings, prompt, loss, keeps_history: see `Expectations`.
    """

    name: str
    setup: Callable
    act: Callable
    platforms: tuple[str, ...] = ("pods", "host")
    server: str = "gunicorn-uvicorn"
    servers: tuple[str, ...] = ()
    without: tuple[str, ...] = ()
    env: dict = field(default_factory=dict)
    drain_s: float = 4.0
    dns_delay_s: float = 3.0
    round_trip_ms: float = 0.0
    ipv6: bool = False
    gap_s: float = 20.0
    warnings: tuple[str, ...] = ()
    prompt: str = ""
    loss: bool = False
    keeps_history: bool = False
    known: tuple[Known, ...] = ()
    unavailable: Callable = str


def scenario(name, setup, **options):
    """Register the decorated function as the action of a scenario."""

    def register(act):
        SCENARIOS[name] = Scenario(name, setup, act, **options)
        return act

    return register


def web(*counts, **options):
    """Return a setup that starts groups of web instances, one group after the other."""

    def setup(cluster):
        for count in counts:
            cluster.start(count, **options)

    return setup


def stateful(cluster):
    """Start three pods that keep their names and volumes, like those of a StatefulSet."""
    cluster.wait_ready([cluster.launch(volume=f"shop-{index}") for index in range(3)])


def launch_stores(cluster, volume="store"):
    """Launch the two pods with volumes of the example manifest, each on a machine of its own."""
    return [cluster.launch("store", volume=f"{volume}-{i}", machine=f"machine-{i}") for i in range(STORE_COUNT)]


def manifest(web_count):
    """Return a setup that starts the layout of the example manifest at once. Web pods share the stores' machines."""

    def setup(cluster):
        web_pods = [cluster.launch(machine=f"machine-{index}") for index in range(web_count)]
        cluster.wait_ready(web_pods + launch_stores(cluster))

    return setup


def roll(cluster, *, surge, unavailable, roles=("web",)):
    """Replace all instances as a Kubernetes Deployment does: count the ready ones, and do not wait for exits."""
    groups = [(role, cluster.live(role), [], len(cluster.live(role))) for role in roles]
    templates = {role: old[0].options for role, old, _, _ in groups}

    def advance():
        finished = True
        for role, old, new, wanted in groups:
            ready = sum(cluster.is_ready(instance) for instance in new)
            while old and len(old) + ready > wanted - unavailable:
                cluster.terminate([old.pop(0)])
            while len(new) < wanted and len(old) + len(new) < wanted + surge:
                new.append(cluster.launch(role, **templates[role] | NEW_LIMITS))
            finished &= not old and ready == wanted
        return finished

    wait_for("the rollout", advance)
