"""Scenarios on tables: each node's file, and the simulator's learners."""
