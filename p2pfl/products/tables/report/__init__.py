"""What `p2pfl.report` says only of a table's model, and the scores of `p2pfl score`."""
