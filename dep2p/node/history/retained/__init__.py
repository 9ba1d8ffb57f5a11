"""Retained values: the current value of each topic, which keepers store and repair (docs/spec/retained.md).

`service` is a realm's entry, and answers other members. A publish goes through `writing`, and a subscription through
`reading`; both ask the members that `keepers` finds. A keeper holds its values in a `table`, which `value_copy` stores.
`exchange` keeps the copies of keepers equal, and gives a leaf its `leaf_share`. A value from another member passes
`checks` first. `site_tags` are the headers by which MQTT sites get each value once.
"""
