"""Ordinary Python programs, beside the same programs on nats-py: `python -m bench apps`."""
