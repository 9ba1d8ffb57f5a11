"""Adapters for members of release 0.5.0, which declare no readers. They go with the next release."""
