"""When a cycle ends: the pace, and what a node tells a learner between two steps."""
