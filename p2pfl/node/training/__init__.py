"""The checkpoints and the kept models that training leaves."""
