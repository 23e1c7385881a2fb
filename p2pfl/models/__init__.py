"""Keeps a node's models, and says which of them users get.

keeper.py        lists all that a node holds, and chooses the result
best_model.py    the best on test data, and the warning of a fall
early_stopping.py  when that one is served and the swarm rests, by the scores of held_out.py
replacements.py  those that a restore or a peer's model has replaced
credit.py        who has trained the weights
"""
