"""Which of a node's models is the result of its swarm."""
