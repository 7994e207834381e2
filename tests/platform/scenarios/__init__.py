"""All scenarios. Importing a module registers the scenarios that it defines."""

from . import deploys, faults, one_host, outages, upgrade  # noqa: F401
from .scenario import SCENARIOS

__all__ = ["SCENARIOS"]
