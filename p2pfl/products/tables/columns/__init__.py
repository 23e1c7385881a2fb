"""Typed columns, and the bounds of a table."""
