"""What a node tells a learner between two steps."""
