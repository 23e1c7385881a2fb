"""Whether joining has helped a device: the swarm's model beside its own, on its own test data.

    own_test    the test rows that a shard's device would hold out
    scoring     test data in blocks, and a model's scores on them
    local_run   trains on one device's data, and chooses where to stop
    paired      the difference of two models, its interval and its verdict; tables use it too
    device      all of it for one node: `p2pfl stats`, `export --mine` and `node.model("mine")`

Nothing here is sent to a peer.
"""
