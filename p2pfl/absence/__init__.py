"""Says which members are away, and keeps what only they have taught the model.

members.py       who is present, away or given up
shared_model.py  the model from before they left, which is served meanwhile
absences.py      which of their classes are kept
teachers.py      the earlier model that teaches those; handover.py fetches a peer's
"""
