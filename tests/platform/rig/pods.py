"""A container platform made of Linux namespaces.

Each pod has its own address, host name, process ids and disk. The name `jobs` resolves to the pods as they were
`dns_delay_s` ago. Packets to a pod that is gone get no reply. The whole run happens inside the namespaces of `SANDBOX`,
which have no route to the outside and disappear with the run.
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

from .host import install_shop
from .instance import Placement
from .latency import delayed_link

SANDBOX = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
PATH = f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin"
PODS_MAX_COUNT = 60
GATEWAY = 254
HOSTS_BYTES = 4096
SETTINGS = 'cluster = "shop"\nbind = "tcp://0.0.0.0:7040"\njoin = ["tcp://jobs:7040"]\n'


def unavailable():
    """Return why this machine cannot run pods, or an empty string if it can."""
    if os.geteuid():
        return "network namespaces need root"
    if missing := [name for name in ("ip", "unshare", "mount") if not shutil.which(name, path=PATH)]:
        return f"{' and '.join(missing)} not found"
    probe = "mount -t tmpfs run /run; ip netns add probe; ip link add probe type veth; ip link add hub type bridge"
    result = subprocess.run([*SANDBOX, "sh", "-ec", probe], env={"PATH": PATH}, capture_output=True, text=True)
    return f"cannot create namespaces: {result.stderr.strip()}" if result.returncode else ""


def _run(*command, script=None):
    subprocess.run(command, input=script, text=True, check=True, env={"PATH": PATH})


def _ip(lines, *options):
    _run("ip", *options, "-batch", "-", script="\n".join(lines) + "\n")


def _address(number):
    return f"10.77.0.{number}"


def _mac(number):
    return f"02:77:00:00:00:{number:02x}"


def _neighbours(device, own):
    """Return static ARP entries, so that not even "no route to host" reveals that a pod is gone."""
    numbers = {GATEWAY, *range(1, PODS_MAX_COUNT + 1)} - {own}
    return [f"neigh add {_address(number)} lladdr {_mac(number)} dev {device}" for number in numbers]


@dataclass
class _Record:
    """The period in which a pod exists, for the name service."""

    created: float
    deleted: float = inf


class Pods:
    def __init__(self, folder, dns_delay_s, round_trip_ms):
        if os.getpid() != 1:
            raise RuntimeError("pods change mounts and interfaces, so they must be created inside SANDBOX")
        self._dns_delay_s = dns_delay_s
        self._frozen_at = inf
        self._round_trip_ms = round_trip_ms
        self._folder = folder
        self._records = {}
        self._closed = threading.Event()
        install_shop(folder / "image")
        (folder / "hosts").touch()
        (folder / "nsswitch.conf").write_text("hosts: files\npasswd: files\ngroup: files\n")
        _run("mount", "-t", "tmpfs", "run", "/run")
        bridge = [
            f"link add hub address {_mac(GATEWAY)} up type bridge",
            f"addr add {_address(GATEWAY)}/24 dev hub",
        ]
        _ip(["link set lo up", *bridge, *_neighbours("hub", GATEWAY)])
        threading.Thread(target=self._serve_names, daemon=True).start()

    def volume(self, name, size_mib=None):
        """Return the folder of a volume, which outlives its pods. With a size, it becomes a file system."""
        folder = self._folder / "volumes" / name
        folder.mkdir(parents=True, exist_ok=True)
        if size_mib:
            _run("mount", "-t", "tmpfs", "-o", f"size={size_mib}m,mode=755", name, str(folder))
        return folder

    def place(self, number, name, role, volume):
        self._connect(number)
        if role != "visitor":
            self._records[_address(number)] = _Record(time.monotonic())
        folder = self._folder / "pods" / name
        (folder / ".zhero").mkdir(parents=True)
        (folder / "zhero.toml").write_text(SETTINGS)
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
            "ZHERO_SECRET": "the secret of the platform test",
        }
        wrapper = ["ip", "netns", "exec", f"pod{number}", *isolate, "sh", "-ec", script, "sh"]
        return Placement(_address(number), 8000, folder, env, wrapper)

    def disconnect(self, placement):
        """Take the pod off the network. Its peers get neither a FIN nor an RST."""
        if record := self._records.get(placement.host):
            record.deleted = min(record.deleted, time.monotonic())
        _ip([f"link set pod{placement.host.rpartition('.')[2]} down"])

    def freeze_names(self):
        """Keep resolving the service name to the pods that exist now."""
        self._frozen_at = time.monotonic()

    def close(self):
        self._closed.set()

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
        interface = [f"addr add {_address(number)}/24 dev eth0", "link set eth0 up", *_neighbours("eth0", number)]
        _ip(["link set lo up", *interface], "-n", outer)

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
