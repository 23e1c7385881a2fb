"""The rules of a run by epochs, without clock, socket, file or thread."""
