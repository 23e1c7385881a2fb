"""Training with differential privacy, and the attack that it prevents."""
