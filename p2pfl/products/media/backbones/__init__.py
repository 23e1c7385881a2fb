"""Pretrained models: what pins one, where its files come from, and how it is run."""
