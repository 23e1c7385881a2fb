"""Training with PyTorch; only these modules need torch."""
