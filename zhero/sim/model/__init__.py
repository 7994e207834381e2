"""A reference model of a single node. Every step of the real engine is compared with the model.

The labels P1 to P7 name the guarantees listed in `zhero.sim.checkers`.
"""
