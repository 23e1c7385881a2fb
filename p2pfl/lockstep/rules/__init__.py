"""Lockstep: a finite training in rounds, after each of which all members have the same model."""
