"""What a run shows and writes: progress, tables and the report."""
