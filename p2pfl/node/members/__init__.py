"""What a node knows of its swarm's members in every mode, and what operators have decided of them.

record.py     who trains, is away, is given up or is excluded; roll_call.py keeps it current
namesakes.py  whether a newcomer replaces an absent member
decisions.py  has the denials (denying.py) and the retirements (retiring.py)
spreading.py  gossips both; decision_table.py says which of two holds, and reach.py who knows it
"""
