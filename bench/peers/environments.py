"""Virtual environments for the peers. Each is created once and reused."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from .systems import System

ROOT = Path(__file__).parents[1] / ".peers"
"""Default directory for the environments."""
INSTALL_MAX_S = 300.0
_READY = ".ready"
"""File that lists the installed packages. It is written last, so that an interrupted installation is repeated."""
_VERSIONS = (
    "import json, importlib.metadata as m;"
    "print(json.dumps({d.metadata['Name'].lower(): d.version for d in m.distributions()}))"
)


class PeerUnavailable(Exception):
    """An error that explains why a peer cannot run on this machine."""


def pythons() -> Iterator[str]:
    """Yield candidate interpreters, starting with the current one."""
    yield sys.executable
    for minor in range(12, 16):
        if found := shutil.which(f"python3.{minor}"):
            yield found
        for path in sorted(Path.home().glob(f".pyenv/versions/3.{minor}.*/bin/python")):
            yield str(path)


def python_of(min_version: tuple[int, int]) -> str:
    """Return an interpreter of at least the given version.

    Raises:
        PeerUnavailable: No such interpreter is installed.
    """
    for candidate in pythons():
        code = f"import sys; sys.exit(sys.version_info < {min_version!r})"
        # Run the candidate, because a version manager has shims even for versions that are not installed.
        try:
            process = subprocess.run([candidate, "-c", code], capture_output=True, timeout=60, check=False)
        except OSError:
            continue
        if process.returncode == 0:
            return candidate
    raise PeerUnavailable(f"needs Python {min_version[0]}.{min_version[1]}, which is not installed")


def prepare_environment(system: System, root: Path) -> str:
    """Return the interpreter of a system's environment, creating the environment if needed.

    Raises:
        PeerUnavailable: The environment cannot be created.
    """
    if not system.packages:
        return system.interpreter
    folder = root / system.module
    python, ready = folder / "bin" / "python", folder / _READY
    wanted = json.dumps(system.packages)
    if ready.is_file() and ready.read_text() == wanted:
        return str(python)
    base = python_of(system.python)
    print(f"installing {system.name}", file=sys.stderr, flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    _run_install_step([base, "-m", "venv", str(folder)])
    _run_install_step([str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *system.packages])
    ready.write_text(wanted)
    return str(python)


def _run_install_step(command: list[str]) -> None:
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_MAX_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PeerUnavailable(f"installation failed: {error}") from error
    if process.returncode:
        raise PeerUnavailable(f"installation failed: {last_line(process.stderr)}")


def last_line(output: str) -> str:
    """Return the last non-empty line of a program's output."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    return lines[-1] if lines else "no output"


def versions(system: System, python: str) -> str:
    """Return the names and versions of a system's packages as one line."""
    if not system.packages:
        # The metadata of an editable install keeps the version that it had when it was installed.
        command = [python, "-P", "-c", "import zhero; print('zhero', zhero.__version__)"]
        variables = environment(PYTHONPATH=system.source)
        process = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60, check=False)
        if process.returncode:
            raise PeerUnavailable(last_line(process.stderr))
        return process.stdout.strip()
    process = subprocess.run([python, "-c", _VERSIONS], capture_output=True, text=True, timeout=60, check=False)
    found: dict[str, str] = json.loads(process.stdout or "{}")
    names = [package.split("[")[0].lower() for package in system.packages]
    return ", ".join(f"{name} {found[name]}" for name in names if name in found)


def environment(**more: str) -> dict[str, str]:
    """Return the environment variables for a peer's process, without this process's Python and zhero settings.

    Bytecode caching is enabled, so that zhero is compiled only once. The peers were compiled at installation.
    """
    excluded = ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "__PYVENV_LAUNCHER__", "PYTHONDONTWRITEBYTECODE")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ZHERO_", *excluded))}
    return {**inherited, **more}
