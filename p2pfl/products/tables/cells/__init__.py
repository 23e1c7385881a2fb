"""What the cells of one column spell: numbers, dates, levels, or no value."""
