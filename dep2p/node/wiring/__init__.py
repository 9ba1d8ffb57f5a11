"""Builds the parts of a node, and connects them."""
