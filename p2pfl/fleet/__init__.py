"""Takes an operator's decisions, and has the whole swarm follow them.

member_commands.py  `retire`, `deny` and `allow` at a running node; restore_command.py is `restore`
authority.py        whether a node may decide; costs.py says what it would cost
denying.py          decides and enforces a denial; retiring.py does so for a retirement
spreading.py        gossips both; decision_table.py says which of two holds
live_restore.py     carries a restore out; restoring.py follows a peer's
origins.py          which models a restore binds
"""
