"""A script that trains in rounds; `p2pfl/lockstep/` is the node's side."""
