"""The routes of durable queues: those of this node, or of another member."""
