"""What a realm of whole nodes pays for its events, as it grows."""
