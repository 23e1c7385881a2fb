"""How updates reach all members: messages, relaying, signatures and congestion control."""
