"""Keeps messages for readers that are absent, unknown or replaced, and hands them over when those arrive."""
