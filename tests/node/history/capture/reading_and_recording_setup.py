"""What `test_reading_and_recording.py` shares with other tests."""

from dep2p.daemon.api.monitor.attention import NodeCondition, attention_of


def warnings(node):
    captures = [("test", each) for each in node.services().captures.conditions()]
    return " ".join(each.text for each in attention_of(NodeCondition(captures=captures)))
