"""Run `examples/containers` in pods, as a manifest describes it: `python -m tests.platform.example MANIFEST FOLDER`.

The pods use the manifest's commands, variables, probes and grace periods. This program must run inside `pods.SANDBOX`.
"""

import http.client
import itertools
import json
import shutil
import signal
import sys
import urllib.parse
from pathlib import Path

from tests.support.supervisor import ROOT

from .rig import manifests
from .rig.instance import REQUEST_S, Instance
from .rig.pods import PATH, Pods
from .rig.waiting import holds_within, wait_for

MANIFESTS = {"kubernetes": manifests.KUBERNETES, "compose": manifests.COMPOSE}
WORKDIR = "/app"
WEB_PORT = 8000
DAY_S = 86_400


class Example:
    def __init__(self, containers, folder):
        self._containers = containers
        self._folder = folder
        self._pods = Pods(folder, dns_delay_s=1)
        self._numbers = itertools.count(1)

    def launch(self, role, volume=None):
        container, number = self._containers[role], next(self._numbers)
        name = f"{role}{number}"
        placement = self._pods.place(number, name, role, volume, machine=None)
        for file in ("app.py", "jobs.py"):
            shutil.copy(manifests.FOLDER / file, placement.folder)
        # The working directory of the pod stands in for that of the image, so the volume is mounted below it.
        assert container.mount == f"{WORKDIR}/.zhero" or not (container.mount or volume)
        if container.mount:  # Kubernetes creates volumes that are writable for the group or for everyone
            (self._pods.volume(volume) if volume else placement.folder / ".zhero").chmod(0o2775 if volume else 0o2777)
        env = {
            "PATH": f"{Path(sys.executable).parent}:{PATH}",
            "HOME": str(placement.folder),
            "TMPDIR": str(placement.folder),
            "PYTHONPATH": str(ROOT),
            **container.env(machine=f"machine-of-{volume or name}"),
        }
        pod = Instance(name, role, None, 1, placement, {})
        pod.start(container.command, env, self._folder / f"{name}.out")
        return pod

    def start(self, web_count, store_count):
        """Start pods together, and wait until all their probes succeed."""
        stores = [self.launch("store", f"store-{index}") for index in range(store_count)]
        web = [self.launch("web") for _ in range(web_count)]
        for pod in web + stores:
            for port, path in self._containers[pod.role].probes:
                wait_for(f"{path} of {pod.name}", lambda pod=pod, port=port, path=path: request(pod, port, path))
        return web, stores

    def stop(self, pods):
        for pod in pods:
            pod.signal_server(signal.SIGTERM)
        for pod in pods:
            grace_s = self._containers[pod.role].grace_s
            assert holds_within(grace_s, lambda pod=pod: pod.exit_code is not None), f"{pod.name} did not stop in time"
            assert pod.exit_code == 0, f"{pod.name} exited with code {pod.exit_code}"
            self._pods.disconnect(pod.placement)

    def lose(self, pods):
        for pod in pods:
            self._pods.disconnect(pod.placement)
        for pod in pods:
            pod.kill()


def request(pod, port, path, method="GET", token=None):
    """Return the body of a successful response, or None."""
    connection = http.client.HTTPConnection(pod.placement.host, port, timeout=REQUEST_S)
    try:
        connection.request(method, path, headers={"Authorization": f"Bearer {token}"} if token else {})
        response = connection.getresponse()
        return response.read().decode() if response.status < 300 else None
    except ConnectionError:
        return None
    finally:
        connection.close()


def order(pod, number, delay_s):
    return json.loads(request(pod, WEB_PORT, f"/orders/{number}?delay={delay_s}", "POST"))


def triggers():
    return manifests.resource("ScaledObject", "web", "autoscaling.yaml")["spec"]["triggers"]


def metrics(store):
    """Read the metrics as the autoscaler does."""
    (url,) = {urllib.parse.urlsplit(trigger["metadata"]["url"]) for trigger in triggers()}
    (secret,) = manifests.resource("TriggerAuthentication", "metrics", "autoscaling.yaml")["spec"]["secretTargetRef"]
    lines = (request(store, url.port, url.path, token=manifests.SECRETS[secret["key"]]) or "").splitlines()
    return {name: float(value) for name, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")}


def main(manifest, folder):
    example = Example(MANIFESTS[manifest], Path(folder))
    web, stores = example.start(1, manifests.STORE_COUNT)
    wait_for("one cluster", lambda: metrics(stores[0]).get("zhero_members") == 2 + len(stores))
    assert request(web[0], WEB_PORT, "/jobs/metrics") is None, "the metrics are public"
    job_ids = [order(web[0], number, delay_s=5) for number in range(3)]
    order(web[0], 99, DAY_S)

    # Without web pods the jobs become due and wait, which is what the autoscaler has to see.
    example.stop(web)
    backlog, running = (trigger["metadata"]["valueLocation"] for trigger in triggers())
    wait_for("the backlog in the metrics", lambda: metrics(stores[0]).get(backlog))
    assert metrics(stores[1])[running] == 0

    example.lose(stores)
    web, stores = example.start(1, manifests.STORE_COUNT)
    for number, job_id in enumerate(job_ids):
        receipt = request(web[0], WEB_PORT, f"/receipts/{job_id}")
        assert receipt == json.dumps(f"receipt for order {number}"), f"order {number} has the receipt {receipt}"
    wait_for("the distant job", lambda: metrics(stores[0]).get('zhero_jobs{state="delayed"}') == 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
