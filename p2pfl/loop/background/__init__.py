"""The node in its background thread, and the learner through which it reaches a script's model."""
