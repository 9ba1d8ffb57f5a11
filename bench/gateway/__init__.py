"""A web gateway with one subscription for each browser."""
