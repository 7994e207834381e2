"""The driver, which passes inputs to a node's engine and carries out its effects."""
