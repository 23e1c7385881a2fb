"""Takes an operator's decisions, and has the whole swarm follow them.

member_commands.py  `retire`, `deny` and `allow` at a running node; restore_command.py is `restore`
rate_command.py     `rate`, which sets the learning rate of all
authority.py        whether a node may decide; costs.py says what it would cost
live_restore.py     carries a restore out; restoring.py follows a peer's
origins.py          which models a restore binds

The node itself holds and spreads the decisions about members; see `node/members/`.
"""
