"""A new publish: who gets it, and how it enters the log."""
