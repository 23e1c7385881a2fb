"""Steps a script's learning-rate schedulers by the progress of its run."""
