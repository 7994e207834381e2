"""Cluster names, addresses, keys and discovery: how nodes and clients find and trust each other.

`docs/production/hosts.md` has the rules for discovery, joining, replica placement and failure detection, and
`docs/production/hosts.md` those for partitions.
"""
