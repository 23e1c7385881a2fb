"""A script's side of a run by epochs or steps; `p2pfl/updates/` is the node's."""
