"""A node's part in a lockstep (`lockstep/rules`): as a member, or as the host of members."""
