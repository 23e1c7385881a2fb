"""What is stored with a model: where it comes from, and who has signed it."""
