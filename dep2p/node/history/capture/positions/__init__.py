"""The positions of durable subscriptions, as a capturing member keeps them.

A subscriber saves its position at every connected copy, where `saved_positions` stores it, and repair brings it to the
others. `durable_names` lets an operator list, reset and delete those positions. `durable_lags` and `crash_loops` tell
`dep2p check` which readers are behind, or fail again and again. The subscriber's side is in `reading`.
"""
