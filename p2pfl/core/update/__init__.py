"""The parts of an update that a learner takes part in: its base, rates, moments and norms."""
