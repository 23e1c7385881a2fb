"""Both ends of an exchange, and fetching the model of a peer."""
