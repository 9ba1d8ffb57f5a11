"""Building blocks of reliable delivery: batched commits, message ages, batch signatures and backpressure."""
