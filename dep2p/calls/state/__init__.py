"""Shared values and folders. Both stand on retained values and streams, and run in the calling program."""
