"""The training cycle, and the models and checkpoints that it leaves."""
