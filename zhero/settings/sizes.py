"""The parser for sizes, under the name that `tasks/child_options.py` imports."""

from .units import parse_size as parse_size
