"""A table as a node's task, which follows the spec on which the sites agree."""
