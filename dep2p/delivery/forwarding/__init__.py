"""Store and forward: a leaf gives its hub each published message once, and the hub keeps it for the readers.

The leaf keeps the message too, until a reader's signed cursor covers it. Design: docs/design/log.md.
"""
