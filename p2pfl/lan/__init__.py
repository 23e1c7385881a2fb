"""The real network: addresses, discovery, transport and credentials."""
