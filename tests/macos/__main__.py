"""Run pytest on Linux under an imitation of macOS.

    python -m tests.macos [PYTEST ARGUMENTS]

`site/sitecustomize.py` changes what each Python process sees. This command adds the limits of a Mac's terminal: 256
file descriptors, a long path for temporary files, and no loopback address besides 127.0.0.1. The last needs root,
`unshare` and `ip`.

The imitation finds code that relies on Linux, and runs the branches for macOS. It cannot imitate the kernel, the file
system or the C library, so it is no substitute for a Mac.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

SITE = Path(__file__).parent / "site"
DESCRIPTOR_LIMIT = 256
TEMPORARY_PATH_LENGTH = 48
"""The length of a path such as /var/folders/zz/zyxvpxvq6csfxvn_n0000000000000/T."""

_ONLY_ONE_ADDRESS = "ip link set lo up && ip address del 127.0.0.1/8 dev lo && ip address add 127.0.0.1/32 dev lo"
_IN_NAMESPACE = ["unshare", "--net", "sh", "-c", f'{_ONLY_ONE_ADDRESS} && exec "$@"', "sh"]


def can_create_namespace() -> bool:
    try:
        return subprocess.run([*_IN_NAMESPACE, "true"], capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def main(arguments: list[str]) -> int:
    if sys.platform != "linux":
        sys.exit("the imitation of macOS runs only on Linux; on a Mac, run `make test`")
    command = [sys.executable, "-m", "pytest", *arguments]
    if can_create_namespace():
        command = [*_IN_NAMESPACE, *command]
    else:
        print("no network namespace can be created, so the tests can use all loopback addresses", file=sys.stderr)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTOR_LIMIT, hard_limit))
    with tempfile.TemporaryDirectory(prefix="zhero-macos-", ignore_cleanup_errors=True) as parent:
        temporary = f"{parent}/T".ljust(TEMPORARY_PATH_LENGTH, "_")
        os.mkdir(temporary)
        path = os.pathsep.join(filter(None, [str(SITE), os.environ.get("PYTHONPATH")]))
        variables = {name: value for name, value in os.environ.items() if name != "XDG_RUNTIME_DIR"}
        return subprocess.run(command, env={**variables, "PYTHONPATH": path, "TMPDIR": temporary}).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
