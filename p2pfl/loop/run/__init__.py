"""A script's side of a run by epochs or steps; `p2pfl/epochs/` is the node's."""
