"""Keeps a backlog for each subscription, so that a slow or restarting program misses no message. Pure.

An author deletes a message once it is *settled*, which is when the first program here has finished it. From then on
only this node can serve the other programs. So the messages of each topic or pattern get offsets in a
`FilterLog`, and a `Seat` records which offsets are pending for one subscription: the seat is *owed* them. A pending
offset whose message is gone becomes a gap. Design: docs/design/log.md.
"""
