"""Daemons of an earlier release beside those of this tree."""
