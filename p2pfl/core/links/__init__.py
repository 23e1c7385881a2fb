"""Estimates of links and processors, and the data plan."""
