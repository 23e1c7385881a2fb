"""Requests to peers: finding, probing and trusting them, and what they publish."""
