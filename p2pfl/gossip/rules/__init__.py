"""The rules of gossip, which are told the time and do no I/O.

pace.py     how long a cycle is
update/     what happens to the steps' update: momentum, and its limits
links/      what an exchange carries over a link
exchange/   the state machine of both ends, staleness, and the estimate of the mean
low_rank/   the exchange that carries each matrix in a few directions
"""
