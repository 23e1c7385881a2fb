"""For trainers, which have a loop of their own; `p2pfl/integrations` passes its hooks on."""
