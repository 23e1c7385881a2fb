"""Scenarios: their specification, the engines that run them, and their results."""
