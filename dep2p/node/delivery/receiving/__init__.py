"""The receiving side of reliable delivery: checks, deduplicates and acknowledges incoming messages."""
