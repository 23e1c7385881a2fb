"""A real site of a roster: its role beside the node, its files, and its pages."""
