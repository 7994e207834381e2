"""Tests of the lowest versions of the libraries that zhero integrates with."""

import re
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from zhero import ConfigError
from zhero._system.integrations import LOWEST_VERSIONS, require_version

ROOT = Path(__file__).parents[3]
USES = [
    ("celery", "import zhero._integrations.celery.transport"),
    ("django", "import zhero.django"),
    ("fastapi", "import zhero.fastapi"),
    ("fastapi", "import fastapi, zhero; zhero.task(name='job')(lambda value=fastapi.Depends(int): value)"),
    ("flask", "import zhero.flask"),
    ("opentelemetry-api", "import zhero.opentelemetry"),
    ("pytest", "import zhero.pytest_plugin"),
    ("sentry-sdk", "import zhero.sentry"),
    ("sqlalchemy", "import zhero.sqlalchemy"),
]


def test_extras_require_the_lowest_versions() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    required = dict(re.findall(r"([a-z-]+)>=([\d.]+)", str(extras)))
    shared = required.keys() & LOWEST_VERSIONS.keys()
    assert shared
    assert {name: required[name] for name in shared} == {name: LOWEST_VERSIONS[name] for name in shared}


@pytest.mark.parametrize(
    ("version", "is_refused"), [("0.129.9", True), ("0.99.0", True), ("0.130", False), ("1.0rc1", False)]
)
def test_versions_are_compared_as_numbers(version: str, is_refused: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metadata, "version", lambda name: version)
    if is_refused:
        with pytest.raises(ConfigError, match=f"needs fastapi 0.130.0 or newer, but {version} is installed"):
            require_version.__wrapped__("fastapi")
    else:
        require_version.__wrapped__("fastapi")


@pytest.mark.release
@pytest.mark.parametrize(("name", "code"), USES)
def test_integration_refuses_an_older_library_by_name(name: str, code: str, tmp_path: Path) -> None:
    assert {name for name, _ in USES} == LOWEST_VERSIONS.keys()
    (folder := tmp_path / f"{name.replace('-', '_')}-0.1.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 0.1\n")
    result = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert f"ConfigError: zhero needs {name} {LOWEST_VERSIONS[name]} or newer, but 0.1 is" in result.stderr
