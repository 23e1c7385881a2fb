"""The spec of a table's model, and how sites agree on it."""
