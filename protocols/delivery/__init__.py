"""Reliable delivery, pure: each receiver handles a message once, or the sender knows why not.

`sender`: the messages of one lane, their tries and ends. `receiver`: the handled messages of one sender.
`wire` and `records`: the frames between them. `lanes`: which messages share an order.
Specification: docs/spec/delivery.md.
"""
