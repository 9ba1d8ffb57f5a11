"""What the queue stores in PostgreSQL and MySQL share: the lease, the commit, and the statements on the tables."""
