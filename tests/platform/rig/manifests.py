"""Read the example manifests. Pods get their zhero settings from here, so the test and the example cannot diverge."""

import re
from dataclasses import dataclass
from pathlib import Path

import yaml

FOLDER = Path(__file__).parents[3] / "examples" / "containers"
SECRETS = {
    "ZHERO_SECRET": "the secret of the platform test",
    "ZHERO_DASHBOARD_TOKEN": "dashboard-token-of-the-platform-test",
    "ZHERO_METRICS_TOKEN": "metrics-token-of-the-platform-test",
}
"""The values that the user of a manifest has to provide."""
MACHINE = "spec.nodeName"


@dataclass(frozen=True)
class Container:
    """A container as a manifest describes it.

    Attributes:
        variables: its environment, in which `MACHINE` stands for the name of the pod's machine.
        probes: the port and path of each probe, in the order in which the probes must succeed.
        mount: where its journal volume is mounted, if it has one.
        grace_s: the time between SIGTERM and SIGKILL.
    """

    command: list
    variables: dict
    probes: list
    mount: str | None
    grace_s: float

    def env(self, machine):
        return {name: machine if value == MACHINE else value for name, value in self.variables.items()}


def documents(name):
    return list(yaml.safe_load_all((FOLDER / name).read_text()))


def resource(kind, name, file="kubernetes.yaml"):
    (found,) = [entry for entry in documents(file) if (entry["kind"], entry["metadata"]["name"]) == (kind, name)]
    return found


def _pod(kind, name):
    pod = resource(kind, name)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    variables = {}
    for source in container["envFrom"]:
        variables |= SECRETS if "secretRef" in source else resource("ConfigMap", source["configMapRef"]["name"])["data"]
    for entry in container["env"]:
        variables[entry["name"]] = entry["value"] if "value" in entry else entry["valueFrom"]["fieldRef"]["fieldPath"]
    probes = [container[f"{probe}Probe"]["httpGet"] for probe in ("startup", "liveness", "readiness")]
    (mount,) = container["volumeMounts"]
    pre_stop_s = float(container["lifecycle"]["preStop"]["exec"]["command"][1]) if "lifecycle" in container else 0
    return Container(
        container["command"],
        variables,
        [(probe["port"], probe["path"]) for probe in probes],
        mount["mountPath"],
        pod["terminationGracePeriodSeconds"] - pre_stop_s,
    )


def _service(name):
    service = documents("compose.yaml")[0]["services"][name]
    variables = {
        name: re.sub(r"\$\{(\w+):\?.*\}", lambda match: SECRETS[match[1]], value)
        for name, value in service["environment"].items()
    }
    port, path = re.search(r"http://127\.0\.0\.1:(\d+)([\w/]+)", service["healthcheck"]["test"][-1]).groups()
    mount = service["volumes"][0].partition(":")[2] if "volumes" in service else None
    grace_s = float(service["stop_grace_period"].removesuffix("s"))
    return Container(service["command"], variables, [(int(port), path)], mount, grace_s)


def _open_ports():
    rules = resource("NetworkPolicy", "shop")["spec"]["ingress"]
    return [(entry["port"], entry.get("endPort", entry["port"])) for rule in rules for entry in rule["ports"]]


KUBERNETES = {"web": _pod("Deployment", "web"), "store": _pod("StatefulSet", "store")}
COMPOSE = {"web": _service("web"), "store": _service("store-0")}
STORE_COUNT = resource("StatefulSet", "store")["spec"]["replicas"]
OPEN_PORTS = _open_ports()
"""The first and last port of each range that the network policy allows."""


def settings(role, machine, has_volume):
    """Return the variables of a pod. A pod with a volume declares its disk as the stores do, whatever its role."""
    store = KUBERNETES["store"].env(machine)
    if role == "store":
        return store
    disk = {"ZHERO_DURABLE_DISK": store["ZHERO_DURABLE_DISK"]} if has_volume else {}
    return KUBERNETES["web"].env(machine) | disk
