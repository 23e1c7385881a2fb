"""Federated analytics of tables: what the sites' data look like, and what the swarm is worth.

    at a site        analyst runs beside the node and publishes `findings`: scores (alone,
                     comparison), label_profile, drift, and with privacy the noised statistics
    at any member    published documents -> sites -> columns and checks -> report

Nobody is queried: a report is a pure function of the documents that have arrived by gossip.
"""
