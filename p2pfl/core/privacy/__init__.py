"""Differential privacy: the accountant, and the budget of a data set."""
