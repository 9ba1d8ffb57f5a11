"""What differs between Linux, macOS and Windows, and between file systems."""
