"""The commands of the products, and their parts of the node's commands.

`p2pfl.cli` lists the commands by name, and imports each when it is called.
"""
