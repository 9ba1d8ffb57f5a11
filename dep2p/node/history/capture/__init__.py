"""Queues that capture topics, and subscriptions that catch up from them (docs/spec/capture.md).

Several members can capture the same topics. Each such *copy* is a queue with offsets of its own, so a message is
identified by its author and seqno. `service` builds and connects these parts, and answers other members:

- `recording` appends each message once, and serves the log in pages. `index` tells it which messages the copy has.
- `repairing` fetches from other copies what this one has missed, and hands it to `recording`.
- `positions` keeps how far durable subscriptions are, and `channels` how far the workers of other copies are.
- `reading` runs at the subscriber, which need not have a copy. It follows one copy, and moves when that fails.

The modules beside `service` are what these parts share with each other and with authors, such as the stored form of a
message (`envelope`), and the headers that reveal a missing one (`chain`).
"""
