"""The subscriber's side of a capture: history first, and then live messages from the same log.

`reader` fetches pages from one copy, checks them, and fills the `subscription` that the program reads. `read_ahead`
restores the authors' order in a page, and `skipped_ranges` fetches what a change of copy has skipped. `runs` and
`verified` save work for each message. `durable` saves what the program has handled.
"""
