"""Publish and subscribe: the trio shell around the GossipSub router.

A program's `topic` publishes through `service` and `publisher`. `router_shell` feeds the router and performs its
effects: RPCs leave through `rpc_sender` and each neighbour's `send_queue`, and arrive through `peer_link` and
`rpc_receiver`. That checks whole signed batches itself where it can, and leaves the rest to `validation`. An accepted
message goes to `local_delivery`, and from there to each `subscription`. Gathers and subscription groups are built on
that. Nothing here stores a message on disk; `history` does.
"""
