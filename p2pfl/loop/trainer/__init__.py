"""A run for a trainer, which has a loop of its own; `p2pfl/integrations` passes its hooks on."""
