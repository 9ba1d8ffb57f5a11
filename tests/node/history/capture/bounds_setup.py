"""What `test_bounds.py` shares with other tests."""

from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of


def findings(node):
    histories = [("test", each) for each in node.services().captures.short_histories()]
    return [each.text for each in attention_of(NodeCondition(histories=histories))]
