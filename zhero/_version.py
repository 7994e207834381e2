"""The single source of the package version."""

__version__ = "0.6.0.dev0"
