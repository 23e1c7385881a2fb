"""What both engines share: one run, its faults, its churn and its observations."""
