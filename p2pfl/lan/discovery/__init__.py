"""Finding peers: network interfaces, multicast DNS, and why two nodes do not meet."""
