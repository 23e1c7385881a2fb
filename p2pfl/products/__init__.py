"""What stands on the node for people who write no code.

    tables, media      models for tables, images and texts
    sums, roster       secure sums, and a real site that answers them
    study, join_page   the file that all sites approve, and joining it in a browser
    cli                their commands

These import the node freely. The node imports none of them: see `p2pfl/product_loader.py`.
"""
