"""The manifests in `examples/containers` are valid and consistent, and the application runs as they describe it."""

import json
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.supervisor import ROOT
from zhero._system.units import parse_size

from .example import MANIFESTS, WORKDIR
from .rig import manifests, pods
from .rig.manifests import COMPOSE, FOLDER, KUBERNETES, resource
from .runner import TRIAL_S, pods_unavailable

pytestmark = pytest.mark.slow


@pytest.mark.release
@pytest.mark.alone
@pytest.mark.timeout(TRIAL_S + 60)
@pytest.mark.parametrize("manifest", MANIFESTS)
def test_example_keeps_its_jobs_without_web_pods_and_through_a_crash(manifest, tmp_path):
    if sys.platform != "linux" or pods_unavailable():
        pytest.skip("this machine cannot run pods")
    command = [*pods.SANDBOX, sys.executable, "-m", "tests.platform.example", manifest, str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TRIAL_S)
    logs = "".join(f"--- {file.stem}\n{file.read_text()}" for file in sorted(tmp_path.glob("*.out")))
    assert result.returncode == 0, result.stderr + logs
    assert "Traceback" not in logs, logs


def test_kubernetes_resources_match_their_schemas():
    validator = pytest.importorskip("kubernetes_validate")
    for document in manifests.documents("kubernetes.yaml"):
        validator.validate(document, "1.33", strict=True)


def compose_command():
    for command in (["docker", "compose"], ["docker-compose"]):
        if shutil.which(command[0]) and not subprocess.run([*command, "version"], capture_output=True).returncode:
            return command
    pytest.skip("Docker Compose is not installed")


def test_compose_accepts_its_file(tmp_path):
    variables = tmp_path / "variables"
    variables.write_text("".join(f"{name}={value}\n" for name, value in manifests.SECRETS.items()))
    options = ["--env-file", str(variables), "--file", str(FOLDER / "compose.yaml"), "config", "--format", "json"]
    services = json.loads(subprocess.run([*compose_command(), *options], capture_output=True, check=True).stdout)
    for name, role in (("web", "web"), ("store-0", "store"), ("store-1", "store")):
        service = services["services"][name]
        assert (service["command"], service["environment"]) == (COMPOSE[role].command, COMPOSE[role].variables)
        assert service["networks"]["default"]["aliases"] == ["jobs"]


def test_dockerfile_copies_existing_files_and_runs_the_web_command():
    text = (FOLDER / "Dockerfile").read_text()
    sources = [source for line in re.findall(r"(?m)^COPY (.*)", text) for source in line.split()[:-1]]
    assert [source for source in sources if not (ROOT / source).exists()] == []
    assert re.findall(r"(?m)^WORKDIR (.*)", text) == [WORKDIR]
    assert json.loads(re.findall(r"(?m)^CMD (.*)", text)[0]) == KUBERNETES["web"].command == COMPOSE["web"].command


@pytest.mark.parametrize(("kind", "role"), [("Deployment", "web"), ("StatefulSet", "store")])
def test_full_queues_use_at_most_half_of_the_memory_limit(kind, role):
    command, variables = KUBERNETES[role].command, KUBERNETES[role].variables
    nodes = int(command[command.index("--workers") + 1]) if "--workers" in command else 1
    jobs_and_replicas = nodes * 2 * parse_size(variables["ZHERO_MAX_BYTES"])
    (container,) = resource(kind, role)["spec"]["template"]["spec"]["containers"]
    assert jobs_and_replicas <= parse_size(container["resources"]["limits"]["memory"]) / 2


def test_network_policy_opens_exactly_the_port_range_of_the_settings():
    variables = KUBERNETES["web"].variables
    first = int(variables["ZHERO_BIND"].rpartition(":")[2])
    assert (first, first + int(variables["ZHERO_PORT_COUNT"]) - 1) in manifests.OPEN_PORTS


@pytest.mark.parametrize(
    ("kind", "name", "path", "selected"),
    [
        ("Service", "jobs", ["selector"], {"web", "store"}),
        ("Service", "web", ["selector"], {"web"}),
        ("Service", "store", ["selector"], {"store"}),
        ("Deployment", "web", ["selector", "matchLabels"], {"web"}),
        ("StatefulSet", "store", ["selector", "matchLabels"], {"store"}),
        ("PodDisruptionBudget", "web", ["selector", "matchLabels"], {"web"}),
        ("PodDisruptionBudget", "store", ["selector", "matchLabels"], {"store"}),
        ("NetworkPolicy", "shop", ["podSelector", "matchLabels"], {"web", "store"}),
    ],
)
def test_selector_matches_the_intended_pods(kind, name, path, selected):
    selector = resource(kind, name)["spec"]
    for key in path:
        selector = selector[key]
    workloads = {"web": resource("Deployment", "web"), "store": resource("StatefulSet", "store")}
    labels = {role: workload["spec"]["template"]["metadata"]["labels"] for role, workload in workloads.items()}
    assert {role for role in labels if selector.items() <= labels[role].items()} == selected
