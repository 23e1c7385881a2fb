"""Watches what a torch script does to its model and its optimizers."""
