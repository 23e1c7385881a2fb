"""Whom a node exchanges with, and its answers to all requests."""
