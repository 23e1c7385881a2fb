"""Estimates of links, and what is sent over them."""
