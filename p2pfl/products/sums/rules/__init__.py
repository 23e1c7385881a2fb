"""Secure sums: the total of a vector over a pinned list of sites, without any site's own."""
