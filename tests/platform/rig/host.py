"""All instances on one host, without privileges. They find each other with zhero's default settings."""

import os
import shutil
from pathlib import Path

from .instance import Placement

SHOP = Path(__file__).parents[1] / "shop"


def install_shop(folder):
    shutil.copytree(SHOP, folder / "shop", ignore=shutil.ignore_patterns("__pycache__"))


class Host:
    """A project folder with numbered releases and a link `current`, as deploy tools lay it out."""

    def __init__(self, folder):
        self._project = folder / "project"
        self._runtime = folder / "runtime"
        self._runtime.mkdir(mode=0o700)
        # A loopback address of its own lets each run use fixed ports while others run beside it.
        pid = os.getpid()
        self._address = f"127.{1 + (pid >> 16)}.{pid >> 8 & 255}.{pid & 255}"
        self._releases = 0
        self.release()

    def release(self):
        """Install a new release and point `current` to it. Instances that start later use it."""
        self._releases += 1
        self.current = self._project / "releases" / str(self._releases)
        install_shop(self.current)
        link = self._project / "current.new"
        link.symlink_to(self.current)
        link.replace(self._project / "current")

    def place(self, number, name, role, volume, machine):
        env = {"ZHERO_RUNTIME_DIR": str(self._runtime), "SHOP_CODE": str(self._project / "current")}
        return Placement(self._address, 21000 + number, self.current, env)

    def disconnect(self, placement):
        """Do nothing: on one host, the kernel closes the connections of a process that is gone."""

    def freeze_names(self):
        """Do nothing: nodes on one host use no name service."""

    def close(self):
        """Do nothing: the host has no resources outside the folder of the run."""
