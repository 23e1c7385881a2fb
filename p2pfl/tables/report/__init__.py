"""What `p2pfl.report` says only of a table's model, and the pages of other commands."""
