"""The common model, the updates that add up to it, and the form of both as bytes."""
