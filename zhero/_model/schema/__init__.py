"""Plain data types that members send to each other, store in the journal and return to the runtime.

The order of fields is part of the wire format and of the journal format. Two changes are compatible, unless the
docstring of a class forbids them: adding a field with a default at the end of a class, and renaming a field. Any other
change needs a new protocol version. Golden files in the tests guard the format.
"""
