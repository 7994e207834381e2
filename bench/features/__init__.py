"""The CPU time of every feature, through the interfaces that users call. `__main__.py` describes the output."""
