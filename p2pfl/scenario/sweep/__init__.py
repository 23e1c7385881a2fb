"""Parameter sweeps: one scenario over a grid of values and seeds."""
