"""What the thread that trains does between two steps: it makes updates and applies the others'."""
