"""The connection of a process that is not a member to one of the nodes."""
