"""Reliable publishes with many readers: the topic's mesh carries their parcels, and brings the cursors back.

No member on the way stores anything. The author sends directly what the mesh has not delivered.
"""
