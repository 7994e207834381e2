"""What every layer may use: errors, units, the logger, threads, and the operating system."""
