"""The simulator: in-memory implementations of the ports, in virtual time."""
