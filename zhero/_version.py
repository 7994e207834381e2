"""The single source of the package version."""

__version__ = "0.5.0.dev0"
