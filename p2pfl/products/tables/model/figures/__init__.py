"""The figures in a site's receipt, from which `p2pfl report` is made.

Each is a count, a mean or a spread over `CELL_ROWS` held-out people or more, and so is what
remains when one is subtracted from another. That hides each from a glance, but it is no privacy
guarantee.
"""
