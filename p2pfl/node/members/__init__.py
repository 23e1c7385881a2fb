"""What a node knows of the members, and what operators have decided of them."""
