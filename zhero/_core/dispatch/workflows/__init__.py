"""Workflows. `runner.py` starts their steps and finishes them, and `graph.py` decides which steps are ready."""
