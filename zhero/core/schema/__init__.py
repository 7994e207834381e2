"""Plain data types that members send to each other, store in the journal and return to the runtime.

The order of fields is part of the wire format and of the journal format. You may add a field with a default at the end
of a class, and you may rename fields, except where a class says otherwise. Any other change needs a new protocol
version. Golden files in the tests guard the format.
"""
