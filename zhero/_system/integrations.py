"""The lowest version of each library that zhero integrates with."""

import re
from functools import cache

from .errors import ConfigError

LOWEST_VERSIONS = {
    "celery": "5.6.3",
    "django": "6.0",
    "fastapi": "0.130.0",
    "flask": "3.0.0",
    "opentelemetry-api": "1.30.0",
    "pytest": "8.4.0",
    "sentry-sdk": "2.20.0",
    "sqlalchemy": "2.0.43",
}
"""The versions by the name of the distribution. `make test-lowest-integrations` tests exactly these."""


@cache
def require_version(distribution: str) -> None:
    """Raise `ConfigError` if the installed version of a library is too old. Call this before importing the library."""
    from importlib import metadata  # Imported late: most programs without an integration never need it.

    try:
        installed = metadata.version(distribution)
    except metadata.PackageNotFoundError:  # The import reports a missing library, and a bundled one has no metadata.
        return
    if _release(installed) < _release(lowest := LOWEST_VERSIONS[distribution]):
        raise ConfigError(
            f"zhero needs {distribution} {lowest} or newer, but {installed} is installed: "
            f"run `pip install '{distribution}>={lowest}'`"
        )


def _release(version: str) -> list[int]:
    """Return the first three numbers of a version. A pre-release counts as its release."""
    numbers = re.findall(r"\d+", re.split(r"[^\d.]", version)[0])
    return [*map(int, numbers), 0, 0][:3]
