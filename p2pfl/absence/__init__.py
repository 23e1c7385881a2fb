"""Keeps what only absent members have taught the model. Only gossip's mode has these parts.

shared_model.py  the model from before they left, which is served meanwhile
contributors.py  for whom that model waits
absences.py      which of their classes are kept
teachers.py      the earlier model that teaches those; handover.py fetches a peer's
"""
