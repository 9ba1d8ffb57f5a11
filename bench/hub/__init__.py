"""A hub that captures the lone readings of a fleet, and keeps a long history of them."""
