"""A container platform made of Linux namespaces.

Each pod has its own address, host name, process ids and disk. The name `jobs` resolves to the pods as they were
`dns_delay_s` ago. Packets to a pod that is gone get no reply. The whole run happens inside the namespaces of `SANDBOX`,
which have no route to the outside and disappear with the run.

The zhero settings of a pod and the ports on which it accepts connections are those of the example manifest.
"""

import os
import random
import shlex
import shutil
import subprocess
import threading
import time
from dataclasses import dataclass
from math import inf

from . import manifests
from .host import install_shop
from .instance import Placement
from .latency import delayed_link

SANDBOX = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
PODS_MAX_COUNT = 60
GATEWAY = 254
HOSTS_BYTES = 4096
IPV6_SETTINGS = {"ZHERO_BIND": "tcp://[::]:7040"}
"""What the manual says to change on a network without IPv4."""


def unavailable():
    """Return why this machine cannot run pods, or an empty string if it can."""
    if os.geteuid():
        return "network namespaces need root"
    if missing := [name for name in ("ip", "nft", "unshare", "mount") if not shutil.which(name, path=PATH)]:
        return f"{' and '.join(missing)} not found"
    probe = "mount -t tmpfs run /run; ip netns add probe; ip link add probe type veth; ip link add hub type bridge"
    return _failure_of(f"{probe}; nft add table inet probe", "cannot create namespaces")


def ipv6_unavailable():
    return _failure_of("ip link set lo up; ip addr add fd77::1/64 dev lo", "cannot use IPv6")


def _failure_of(script, summary):
    result = subprocess.run([*SANDBOX, "sh", "-ec", script], env={"PATH": PATH}, capture_output=True, text=True)
    return f"{summary}: {result.stderr.strip()}" if result.returncode else ""


def _run(*command, script=None):
    subprocess.run(command, input=script, text=True, check=True, env={"PATH": PATH})


def _ip(lines, *options):
    _run("ip", *options, "-batch", "-", script="\n".join(lines) + "\n")


def _mac(number):
    return f"02:77:00:00:00:{number:02x}"


def _network_policy():
    """Return firewall rules that drop new connections from other pods to any port that the manifest does not open."""
    ports = ", ".join(f"{first}-{last}" for first, last in manifests.OPEN_PORTS)
    rule = f"iifname eth0 tcp flags & (syn | ack) == syn tcp dport != {{ {ports} }} drop"
    return f"table inet firewall {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}\n"


@dataclass
class _Record:
    """The period in which a pod exists, for the name service."""

    created: float
    deleted: float = inf


class Pods:
    def __init__(self, folder, dns_delay_s, round_trip_ms=0.0, ipv6=False):
        if os.getpid() != 1:
            raise RuntimeError("pods change mounts and interfaces, so they must be created inside SANDBOX")
        self._dns_delay_s = dns_delay_s
        self._frozen_at = inf
        self._round_trip_ms = round_trip_ms
        self._ipv6 = ipv6
        self._folder = folder
        self._numbers = {}
        self._records = {}
        self._closed = threading.Event()
        install_shop(folder / "image")
        (folder / "hosts").touch()
        (folder / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        _run("mount", "-t", "tmpfs", "run", "/run")
        _ip([f"link add hub address {_mac(GATEWAY)} type bridge", *self._interface("hub", GATEWAY)])
        threading.Thread(target=self._serve_names, daemon=True).start()

    def volume(self, name, size_mib=None):
        """Return the folder of a volume, which outlives its pods. With a size, it becomes a file system."""
        folder = self._folder / "volumes" / name
        folder.mkdir(parents=True, exist_ok=True)
        if size_mib:
            _run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=755", name, str(folder))
        return folder

    def place(self, number, name, role, volume, machine):
        """Create a pod. Without `machine`, it runs on a machine of its own, which a volume is attached to for good."""
        address = self._address(number)
        self._numbers[address] = number
        self._connect(number)
        if role != "visitor":
            self._records[address] = _Record(time.monotonic())
        folder = self._folder / "pods" / name
        (folder / ".zhero").mkdir(parents=True)
        mounts = {self._folder / "hosts": "/etc/hosts", self._folder / "nsswitch.conf": "/etc/nsswitch.conf"}
        if volume:
            mounts[self.volume(volume)] = ".zhero"
        setup = [f"mount --bind {shlex.quote(str(source))} {target}" for source, target in mounts.items()]
        script = "; ".join([*setup, f"hostname {volume or name}", 'exec "$@"'])
        isolate = ["unshare", "--uts", "--mount", "--pid", "--kill-child", "--mount-proc"]
        env = {
            "PATH": PATH,
            "HOME": str(folder),
            "SHOP_CODE": str(self._folder / "image"),
            "ZHERO_RUNTIME_DIR": str(folder / "runtime"),
            **manifests.settings(role, machine or f"machine-of-{volume or name}", has_volume=bool(volume)),
            **(IPV6_SETTINGS if self._ipv6 else {}),
        }
        wrapper = ["ip", "netns", "exec", f"pod{number}", *isolate, "sh", "-ec", script, "sh"]
        return Placement(address, 8000, folder, env, wrapper, probe="/ready")

    def disconnect(self, placement):
        """Take the pod off the network. Its peers get neither a FIN nor an RST."""
        if record := self._records.get(placement.host):
            record.deleted = min(record.deleted, time.monotonic())
        _ip([f"link set pod{self._numbers[placement.host]} down"])

    def freeze_names(self):
        """Keep resolving the service name to the pods that exist now."""
        self._frozen_at = time.monotonic()

    def close(self):
        self._closed.set()

    def _address(self, number):
        return f"fd77::{number}" if self._ipv6 else f"10.77.0.{number}"

    def _interface(self, device, own):
        """Return the commands that configure a network interface."""
        address = f"{self._address(own)}/{'64 nodad' if self._ipv6 else '24'}"
        # The neighbours are static, so that not even "no route to host" reveals that a pod is gone.
        others = {GATEWAY, *range(1, PODS_MAX_COUNT + 1)} - {own}
        neighbours = [f"neigh add {self._address(number)} lladdr {_mac(number)} dev {device}" for number in others]
        return ["link set lo up", f"link set {device} up", f"addr add {address} dev {device}", *neighbours]

    def _connect(self, number):
        outer, inner = f"pod{number}", f"eth{number}"
        if self._round_trip_ms:
            # A round trip between two pods crosses both of their links twice.
            delayed_link(outer, inner, self._round_trip_ms / 4000, exempt_mac=_mac(GATEWAY))
        else:
            _ip([f"link add {outer} type veth peer {inner}"])
        _ip(
            [
                f"netns add {outer}",
                f"link set {outer} master hub up",
                f"link set {inner} netns {outer} name eth0 address {_mac(number)}",
            ]
        )
        _ip(self._interface("eth0", number), "-n", outer)
        _run("ip", "netns", "exec", outer, "nft", "-f", "-", script=_network_policy())

    def _serve_names(self):
        # The file is mounted into the pods, so it is overwritten in place, in one write of constant length.
        with (self._folder / "hosts").open("r+b", buffering=0) as file:
            while not self._closed.wait(0.2):
                visible_at = min(time.monotonic() - self._dns_delay_s, self._frozen_at)
                known = [
                    address
                    for address, record in self._records.copy().items()
                    if record.created < visible_at < record.deleted
                ]
                random.shuffle(known)
                text = "127.0.0.1 localhost\n" + "".join(f"{address} jobs\n" for address in known)
                os.pwrite(file.fileno(), text.ljust(HOSTS_BYTES, "\n").encode(), 0)
