"""Callbacks that join a swarm from the trainers of other libraries."""
