"""What a node keeps on disk: identity, checkpoints, journal and privacy budget."""
