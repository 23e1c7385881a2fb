"""What the asynchronous parts of a node share: work in chunks, requests, the journal, limits."""
