"""The dashboard: one node's view of the swarm, for browsers, `p2pfl watch` and Prometheus.

    view      the schema of displayed fields, and `/v1/view` as JSON
    wording   descriptions of exchange outcomes and membership changes
    curves    downsampled accuracy history
    state     recent events, and their delivery to live streams
    metrics   `/metrics`, for Prometheus
    server    the HTTP routes at a node's port, including the page (assets/*)
    loopback  a server for one person's browser on this device
    proxy     local proxy to the page of a swarm with a key

Everything is read-only. No client can block the node or grow its memory, and without clients the
dashboard does almost no work.
"""
