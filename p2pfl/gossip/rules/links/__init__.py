"""What a node sends over a link, and how often."""
