"""The sans-I/O protocol core: time and randomness are arguments, and there are no sockets."""
