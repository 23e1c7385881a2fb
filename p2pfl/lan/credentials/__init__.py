"""Who belongs to a swarm: keys, certificates, invitations and revocations."""
