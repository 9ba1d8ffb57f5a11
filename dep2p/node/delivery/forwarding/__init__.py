"""Store and forward: an author gives a holder each published message once, and the holder keeps it for the readers.

The author keeps the message too, until a reader's signed cursor covers it. Design: docs/design/log.md.
"""
