"""Cluster names, addresses, keys and discovery: how nodes and clients find and trust each other.

`docs/production/hosts.md` has the rules for joining, failure detection and partitions.
"""
