"""Predictions over HTTP: the model that is served, the formats of requests, and the routes."""
