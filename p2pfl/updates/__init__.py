"""Runs by epochs: all members add everybody's sparse updates to one common model.

Read `rules/local/author.py` for what a member sends, `rules/model/replica.py` for what all do with
it, and `rules/network/gossip.py` for how it reaches them. `training/sharing.py` applies these rules
in the thread that trains, `replication/links.py` in the node, and `run.py` begins and ends a run.
docs/node.md follows one step through these files.
"""
