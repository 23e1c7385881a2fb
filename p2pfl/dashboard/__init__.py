"""What a node shows to people in a browser, and to `p2pfl watch`: everything that ONE node knows.

    view      the schema: what is shown of every node, and how; `/v1/view` as JSON
    wording   events in sentences: why a model was mixed or not
    curves    accuracy over time, thinned
    state     remembers what happened, tells those who watch
    metrics   `/metrics`, for Prometheus
    server    all of it at a node's port, with the page itself: assets/*
    proxy     the page of a swarm with a key, for browsers on this device

Rule of the room: reading only. Whatever a browser does, the node neither waits for it nor pays with
memory for it; while nobody watches, next to nothing is done.
"""
