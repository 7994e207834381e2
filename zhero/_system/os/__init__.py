"""The operations that differ between Linux, macOS and Windows.

No other package asks which operating system it runs on. A fact that the system cannot give is None, which means
unknown: a caller neither stores it nor compares it as if it were known.
"""
