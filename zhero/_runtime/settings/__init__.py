"""Configuration of nodes and clients: sources, validation and defaults."""
