"""The cycle of gossip, and what a node does between two cycles."""
