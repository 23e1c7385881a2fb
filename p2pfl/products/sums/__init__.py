"""Secure sums among the sites of a roster."""
