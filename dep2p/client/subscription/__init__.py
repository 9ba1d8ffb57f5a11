"""A subscription to a topic through the daemon. `reading` has the loop that the program iterates."""
