"""How a keyed swarm gets its key, adds a device with a code, and locks one out while it trains.

ring.py        the keys and for whom they are meant; how two of them merge. It does no I/O
files.py       where a node and its user keep that ring
nearby.py      what the user's other state directories know
choice.py      the key with which a node starts
holder.py      a running node's ring, and who is entitled to it
codes.py       the pairing codes that a node has given out
calls.py       the two requests, for the ring and for pairing, over the swarm's mutual TLS
spreading.py   whom a node calls, so that all members end under one key
pairing.py     a new device redeems its code
redeemed.py    keeps what a code has brought
desk.py        a device that holds the key for its commands, and runs no node
key_file.py    follows a key file that is overwritten
strangers.py   warns of a second swarm with the same name
following.py   gives an open `watch` or page the latest key
commands.py    answers `p2pfl pair` and `p2pfl lock-out`
keeping.py     connects these to a node's transport, mDNS and files
"""
