"""The on-disk journal, from which a node recovers its jobs after a restart."""
