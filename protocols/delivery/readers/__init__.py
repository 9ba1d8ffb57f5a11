"""Lets a publisher know who reads a topic, even while either of them is offline. Pure.

Each member declares its readers as the rows of a signed table, and the others store it. `rows` defines the table,
`own_rows` decides when a row is added and removed, and `directory` holds the tables of all members. `exchange` and
`wire` synchronise them between neighbours. `scope` limits the part that a leaf holds. Specification:
docs/spec/delivery.md.
"""
