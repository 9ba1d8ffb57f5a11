"""This node's subscriptions: what each is owed, and what its program makes of it."""
