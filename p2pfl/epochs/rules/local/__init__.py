"""A member's own weights: how their change is compressed and weighted, and how updates enter."""
