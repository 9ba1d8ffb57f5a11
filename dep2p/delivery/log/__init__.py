"""All that this node has accepted, until each reader has it or its loss is reported. Users know it as the outbox."""
