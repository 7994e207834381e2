"""Run the tests for Windows: directly on Windows, and under Wine on Linux.

    python -m tests.windows [--python VERSION]... [--keep] [PYTEST ARGUMENTS]

On Linux, this needs micromamba, which installs conda-forge's Windows build of Python in build/wine. The libraries are
the Windows wheels from PyPI. If Wine is missing, root installs it with apt-get. Without arguments for pytest, mypy
first checks the package as it is on Windows.

Wine hides some differences: on Windows, locks are mandatory, an open file cannot be renamed or deleted, and a refused
connection takes two seconds. A pass under Wine is therefore no substitute for a pass on Windows.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
HOME = ROOT / "build" / "wine"

TESTS = ("tests/windows", "tests/unit/system/os/test_readers.py", "tests/unit/system/os/test_sockets.py")
VERSION = "3.15"
# The setup in tests/conftest.py needs POSIX.
PYTEST = ("-m", "pytest", "-q", "--confcutdir=tests/windows", "-p", "no:cacheprovider", "--timeout=300")

POSIX_MODULES = r"/(demo/processes|fork_safety|fork_server|init_process|launcher)\.py$"
"""Modules whose code never runs on Windows."""


def check_types() -> int:
    """Check the branches for Windows, which `make lint` skips, and find the calls that do not exist there."""
    print("--- Types for Windows", flush=True)
    options = ["--platform=win32", "--follow-imports=silent", f"--exclude={POSIX_MODULES}"]
    command = [sys.executable, "-m", "mypy", *options, f"--cache-dir={HOME / 'mypy'}", "zhero"]
    return subprocess.run(command, cwd=ROOT).returncode


def install_wine() -> None:
    if shutil.which("wine"):
        return
    if os.geteuid() or not shutil.which("apt-get"):
        sys.exit("Wine is missing; on Debian or Ubuntu, install it with `apt-get install wine wine64`")
    variables = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    for arguments in (["update"], ["install", "--yes", "--no-install-recommends", "wine", "wine64"]):
        subprocess.run(["apt-get", "-qq", *arguments], env=variables, stdout=subprocess.DEVNULL, check=True)


def install_python(version: str, folder: Path) -> None:
    """Install Python and the libraries afresh, so that they follow new releases and changes of pyproject.toml."""
    if not shutil.which("micromamba"):
        sys.exit("micromamba is missing; it installs Python for Windows from conda-forge")
    shutil.rmtree(folder, ignore_errors=True)
    source = ["--platform", "win-64", "--channel", "conda-forge", f"python={version}"]
    subprocess.run(["micromamba", "create", "--quiet", "--yes", "--prefix", folder, *source], check=True)
    options = ["--quiet", "--disable-pip-version-check", "--no-compile", "--no-warn-conflicts", "--upgrade"]
    wheels = ["--platform", "win_amd64", "--python-version", version, "--only-binary", ":all:"]
    target = ["--target", folder / "Lib" / "site-packages", "--root-user-action", "ignore"]
    command = [sys.executable, "-m", "pip", "install", *options, *wheels, *target, ".[celery]", "--group", "windows"]
    subprocess.run(command, cwd=ROOT, check=True)


def windows_path(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


def run_under_wine(folder: Path, arguments: list[str]) -> int:
    """Run the Python in `folder`, and end all processes that remain of it. Return its exit code."""
    variables = {
        **os.environ,
        "WINEPREFIX": str(HOME / "prefix"),
        "WINEDEBUG": "-all",
        # Do not offer to install .NET and a browser. Wine 8 aborts in the WMI query of `platform.uname`.
        "WINEDLLOVERRIDES": "mscoree,mshtml,wbemprox=",
        "WINEPATH": windows_path(folder / "Library" / "bin"),
        "PYTHONPATH": windows_path(ROOT),
    }
    quiet = {"env": variables, "stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    try:
        subprocess.run(["wine", "winecfg", "-v", "win10"], check=True, **quiet)  # This also creates the prefix.
        # Python cannot use every kind of file that Wine passes on as its output, but it can use a pipe.
        piped = {**quiet, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen(["wine", folder / "python.exe", "-u", *arguments], cwd=ROOT, **piped)
        forwarder = subprocess.Popen(["cat"], stdin=process.stdout)
        code = process.wait()
    finally:
        subprocess.run(["wineserver", "--kill"], **quiet)  # Only the processes of this prefix end.
    forwarder.wait()
    return code


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--python", action="append", metavar="VERSION", help=f"default: {VERSION}")
    parser.add_argument("--keep", action="store_true", help="use the installations of the previous run")
    options, extra = parser.parse_known_args()
    names_tests = any(argument.startswith("tests") for argument in extra)
    if sys.platform == "win32":
        return subprocess.run([sys.executable, *PYTEST, *extra, *(() if names_tests else TESTS)], cwd=ROOT).returncode
    install_wine()
    codes = [] if extra else [check_types()]
    for version in options.python or [VERSION]:
        print(f"--- Python {version} for Windows, under Wine", flush=True)
        folder = HOME / version
        if not (options.keep and folder.exists()):
            install_python(version, folder)
        tests = () if names_tests else TESTS
        codes.append(run_under_wine(folder, [*PYTEST, *extra, *tests]))
    return int(any(codes))


if __name__ == "__main__":
    sys.exit(main())
