"""Lets the workers of a capture's channel continue at another copy.

A channel is hosted by one copy. `channel_reports` tells the other copies its settings and progress in each round of
repair. There, `channel_shadows` translates that progress to the copy's own offsets, and stores it. When the host is
lost, `channel_heir` recreates the channel from its shadow.
"""
