"""Delivers reliable publishes to this node's subscriptions, and keeps each one's backlog across restarts."""
