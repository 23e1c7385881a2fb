"""The exchange of low rank, which carries each weight matrix in a few directions.

Nodes with unlike data drift apart within a few steps, but mostly in a few directions of each
matrix X, and a node's latest update shows which. The initiator takes a basis V of those:

    request   V at four bits a value, and X V in the near codec
    reply     the flow F, ternary
    both      X -= F Vᵀ at the initiator, X += F Vᵀ at the responder

V lies along the longer side of X in one exchange, and along the shorter in the next. Over the
tokens of an embedding alone, it would mix a few combinations of them, and most tokens never.

Both ends orthonormalise the same rounded V, so the sum of the models is kept, and nothing is stored
for a pair. PowerGossip (Vogels, Karimireddy, Jaggi, NeurIPS 2020, arXiv:2008.01425) keeps a basis
for each edge instead, which random partners rule out.

    shapes.py       which values are matrices, and where each stands in a payload
    basis.py        the products of a model with a basis
    directions.py   finds the basis in a node's updates

`exchange/low_rank_flows.py` has the work of both ends.
"""
