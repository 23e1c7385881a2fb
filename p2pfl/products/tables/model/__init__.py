"""A table's model: inputs, network, training, scores and predictions."""
