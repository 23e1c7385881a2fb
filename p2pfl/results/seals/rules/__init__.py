"""The rules of sealing, without I/O."""
