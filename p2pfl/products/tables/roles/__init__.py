"""What a real node is in a swarm on tables: a site that trains, or a member without data."""
