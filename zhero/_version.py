"""The single source of the package version."""

__version__ = "0.3.0.dev0"
