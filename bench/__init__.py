"""Benchmarks of zhero, one script per topic. README.md explains how to run them and read their output."""

import os

# Disable the journal unless a benchmark asks for one. Otherwise the benchmarks would measure the disk and leave
# journals in the repository.
os.environ.setdefault("ZHERO_DATA_DIR", "none")
