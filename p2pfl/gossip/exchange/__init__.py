"""The exchanges that a node begins or holds, and fetching the model of a peer."""
