"""The environment of simulated processes: clocks, disks, and a network that is slightly less reliable than ZeroMQ."""
