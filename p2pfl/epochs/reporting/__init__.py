"""What a run tells its users: progress, scores and warnings."""
