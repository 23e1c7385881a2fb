"""Keeps a node's models, and decides which of them users get.

keeper.py        lists all that a node holds, and hands out the result
choice.py        whether the swarm's best model or its mean is served, without I/O
swarm_best.py    scores both for that, and states the comparison
best_model.py    the node's own best on its test data, and the warning of a fall
replacements.py  the models that a restore or a peer's model has replaced
credit.py        who has trained the weights
seals/           how the sites agree on one model
"""
