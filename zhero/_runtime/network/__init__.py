"""The ZeroMQ network layer: sockets, heartbeats, authentication and protection against connection floods."""
