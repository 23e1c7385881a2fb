"""Runs by epochs: all members add everybody's compressed updates to one common model.

Begin with `training/sharing.py`, which shows a step. `members/member.py` publishes its update,
`replication/` brings that to the others, and `run.py` begins and ends the run.
"""
