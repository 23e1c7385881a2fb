"""Runs by epochs: all members add everybody's sparse updates to one common model.

Read `rules/author.py` for what a member sends, `rules/replica.py` for what all do with it, and
`rules/gossip.py` for how it reaches them. `sharing.py` applies these rules in the thread that
trains, `links.py` in the node, and `run.py` gives them a beginning and an end.
docs/node.md follows one step through these files.
"""
