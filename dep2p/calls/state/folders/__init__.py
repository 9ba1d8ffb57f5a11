"""Shared folders: a sharer publishes a version, and followers fetch it from each other."""
