"""HTTP between nodes: the server, the client and their limits."""
