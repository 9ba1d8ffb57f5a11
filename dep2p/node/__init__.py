"""A node: `node.py` has the class, `wiring/` builds its parts, and each other package is one part."""
