"""A reference model of a single node. After every call into the real engine, the engine is compared with the model.

The labels P1 to P7 name the guarantees listed in `tests.sim.checkers`.
"""
