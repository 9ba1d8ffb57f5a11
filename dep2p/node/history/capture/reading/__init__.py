"""The subscriber's side of a capture: history first, and then live messages from the same log.

`reader` starts and stops a `subscription`, and holds its durable name. Below it, `failover` chooses among the `copies`,
`follower` fetches one copy's pages, `pages` delivers the messages that pass the `row_checks` and have their
`predecessors`, and `progress` moves the position and reports gaps. `read_ahead` restores the authors' order in a page,
and `repeats` proves that a change of copy has skipped nothing. `runs` and `verified` save work for each message.
`durable` saves what the program has handled.
"""
