"""Writes one copy of a capture, serves it, and keeps it sound.

`recorder` appends what gossip, authors and repair bring. `history` reads that log in pages, for subscribers and other
copies, and owns the copy's index and positions. In the background, `upkeep` packs the log into blocks and looks for
corruption, and `damage` puts back what was corrupted. `history_start` knows the time of the oldest message.
"""
