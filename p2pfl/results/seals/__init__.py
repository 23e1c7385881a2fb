"""Seals a model with the other sites as the result of their run.

sealed_run.py  attaches sealing to a node
sealer.py      publishes, fetches, signs and stores
offers.py      agrees on the swarm's best model by the same means
rules/         the decisions, without I/O
"""
