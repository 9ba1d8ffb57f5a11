"""Messages that outlast their publish: captures keep a topic's history, and retained values its current value.

`pubsub` carries a message to those who listen now, and does not import this package. Both parts here store
signed messages at several members, compare those copies to repair them, and serve readers that come later. They share
the stored form of a message, the rule for a topic's last value, and a helper that asks several members at once, all of
which are in `capture`. `delivery` builds on this package: a capture is one of the readers of a reliable publish.
"""
