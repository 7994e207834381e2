"""Fault injection, and the final phase in which all faults are healed and the cluster must recover."""
