"""Takes over what earlier releases have left in the log."""
