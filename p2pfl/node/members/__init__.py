"""What a node knows of its swarm's members in every mode, and what operators have decided of them.

record.py     who trains, is away, is given up or is excluded; roll_call.py keeps it current
namesakes.py  whether a newcomer replaces an absent member
decisions.py  has the denials (denying.py), the retirements (retiring.py) and swarm_rate.py
spreading.py  gossips the first two; decision_table.py says which holds, and reach.py who knows it
"""
