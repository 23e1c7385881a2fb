"""What the members' scripts work out together: all-gathers, the best score, and comparisons."""
