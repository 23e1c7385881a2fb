"""Keeps a node's models, and seals one with the other sites as the result of their run.

keeper.py      which models are kept, and which of them users get
sealed_run.py  attaches sealing to a node
sealer.py      publishes, fetches, signs and stores
rules/         the decisions, without I/O
"""
