"""A node's part in a lockstep (`core/lockstep`): as a member, or as the host of members."""
