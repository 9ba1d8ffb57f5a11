"""The rules of reliable delivery, without I/O: each receiver handles a message once, or the sender knows why not.

`sender` numbers, retries and expires the messages of one lane. `receiver` detects duplicates. `wire` and `records`
encode the frames between them. `lanes` decides which messages share an order. Specification: docs/spec/delivery.md.
"""
