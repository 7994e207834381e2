"""Cluster names, addresses, keys and discovery: how nodes and clients find and trust each other."""
