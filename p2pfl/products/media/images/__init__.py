"""Image files as people have them: finding them in folders, and decoding them."""
