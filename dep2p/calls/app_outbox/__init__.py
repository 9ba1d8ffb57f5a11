"""SQL databases as both a client and a node use them: the outbox of an app, and connections to PostgreSQL."""
