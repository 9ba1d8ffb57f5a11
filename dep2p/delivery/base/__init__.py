"""What all parts of delivery stand on: commits, clocks, signatures, and waiting for room."""
