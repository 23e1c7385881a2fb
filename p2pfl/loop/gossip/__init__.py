"""A script that gossips whole models, without a common end."""
