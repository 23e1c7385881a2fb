"""State that spreads to all members: the lossy status, and signed documents."""
