"""Seats: what this node owes each subscription, whether its program is fast, slow or not back yet. Pure.

An author forgets a message once it is *settled*, which is when the first program here has finished it. From then on
only this node can serve the other programs. So the messages of each filter are numbered in a `FilterLog`, and a `Seat`
is a position in it. A number that a seat is owed, and whose message is gone, becomes a gap. Design: docs/design/log.md.
"""
