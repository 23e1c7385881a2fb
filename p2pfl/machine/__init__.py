"""The machine that a real node runs on: its battery and load, its threads, and its forks."""
