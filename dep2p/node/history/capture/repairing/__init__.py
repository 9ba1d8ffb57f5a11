"""Makes a copy of a capture complete, from the other copies.

`repair` compares this copy with each other one in rounds, and fetches the messages and durable positions that it lacks.
After a complete round, `missed_by_retention` deals with the messages that repair has left out because of their age.
Repair appends a message after later ones of its author, so `channel_order` tells exclusive channels when an earlier
message may still come.
"""
