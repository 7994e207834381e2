"""Cluster names, addresses, keys and discovery: how nodes and clients find and trust each other.

`docs/reference/cluster.md` has the rules for discovery, joining, replica placement and failure detection, and
`docs/reference/network-partitions.md` those for partitions.
"""
