"""The producer, consumers, relay and handle of queues, as far as a node and a client share them."""
