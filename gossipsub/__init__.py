"""GossipSub as pure cores: a router, its parts, and two codecs (docs/design/pubsub.md, docs/spec/pubsub.md)."""
