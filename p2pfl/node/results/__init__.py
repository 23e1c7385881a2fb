"""Sealing a model with the other sites, and ending a run with it."""
