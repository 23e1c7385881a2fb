"""What happens to a training update before and after it is added to the model."""
