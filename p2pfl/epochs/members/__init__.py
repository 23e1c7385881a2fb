"""This member and the others: who takes part, how much each trains, and who waits for whom."""
