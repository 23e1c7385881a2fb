"""Keeps the node's copy of the common model up to date, and carries updates to its neighbours."""
